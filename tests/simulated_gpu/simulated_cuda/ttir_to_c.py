"""Translate a kernel from Triton's IR into C, with a bounds check on every load and store.

A tile is an array, or an expression that is computed where it is used. Floats are rounded to their type after each
operation, and integers wrap as on a GPU.
"""

import dataclasses
import math
import re
import struct
from collections import Counter
from collections.abc import Callable
from pathlib import Path

_BYTES = dict(i1=1, i8=1, i16=2, i32=4, i64=8, f8E4M3FN=1, bf16=2, f16=2, f32=4, f64=8)
_COMPARISONS = dict(eq="==", ne="!=", lt="<", le="<=", gt=">", ge=">=")
#: {0}, {1} and {2} are the operands, and U makes one unsigned.
_ELEMENTWISE = dict(
    addi="U{0}+U{1}", subi="U{0}-U{1}", muli="U{0}*U{1}", andi="{0}&{1}", ori="{0}|{1}", xori="{0}^{1}",
    divsi="{1}?{0}/{1}:-1", remsi="{1}?{0}%{1}:-1", divui="{1}?U{0}/U{1}:-1", remui="{1}?U{0}%U{1}:-1",
    shli="U{0}<<{1}", shrsi="{0}>>{1}", shrui="U{0}>>{1}", absi="{0}<0?-{0}:{0}",
    minsi="{0}<{1}?{0}:{1}", maxsi="{0}>{1}?{0}:{1}", minui="U{0}<U{1}?{0}:{1}", maxui="U{0}>U{1}?{0}:{1}",
    addf="{0}+{1}", subf="{0}-{1}", mulf="{0}*{1}", divf="{0}/{1}", precise_divf="{0}/{1}", negf="-{0}",
    maxnumf="{0}>{1}||{1}!={1}?{0}:{1}", minnumf="{0}<{1}||{1}!={1}?{0}:{1}",
    maximumf="{0}>{1}||{0}!={0}?{0}:{1}", minimumf="{0}<{1}||{0}!={0}?{0}:{1}",
    rsqrt="1/__builtin_sqrtf({0})", fma="__builtin_fmaf({0},{1},{2})", absf="__builtin_fabs({0})",
    ceil="__builtin_ceil({0})", floor="__builtin_floor({0})", select="{0}?{1}:{2}",
    extsi="{0}", extui="U{0}", trunci="{0}", extf="{0}", truncf="{0}", fp_to_fp="{0}",
    sitofp="{0}", uitofp="U{0}", fptosi="{0}", fptoui="(ui64){0}",
    **{name: f"__builtin_{name}f({{0}})" for name in ("exp", "exp2", "log", "log2", "sqrt", "cos", "sin")},
)  # fmt: skip
_ATOMICS = dict(add=_ELEMENTWISE["addi"], max=_ELEMENTWISE["maxsi"])
_NAME = r"%[\w$.-]+(?:#\d+)?"
_LOCATION_OR_COMMENT = r" loc\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)|//.*"
_LONGEST_EXPRESSION = 600


def translate(ttir):
    """Return C code that defines `launch` (see prelude.h), and the file and line of each site of a load or a store."""
    translator = _Translator(ttir)
    head = "static int program(const i64 *arguments, const i64 *ends, i64 *fault, const i32 *id, const i32 *grid) {"
    prelude = Path(__file__).with_name("prelude.h").read_text()
    return "\n".join((prelude, head, *translator.declarations, *translator.code, "}")), translator.sites


@dataclasses.dataclass
class _Value:
    """A scalar or a tile.

    Attributes:
        kind: The type of an element in Triton's IR, after a * if it is a pointer.
        at: Returns the C expression of the element at a list of indices.
        roots: The numbers of the arguments from which a pointer derives.
        name: The C variable that holds it in row-major order, if there is one.
        is_computed: Whether `at` does arithmetic each time.
    """

    shape: tuple[int, ...]
    kind: str
    at: Callable[[list[str]], str]
    roots: frozenset[int] = frozenset()
    name: str | None = None
    is_computed: bool = False


@dataclasses.dataclass
class _Operation:
    """One line of the IR. `text` follows the operation's name, and `shape` and `kind` are its last type."""

    name: str
    text: str
    operands: list[_Value]
    shape: tuple[int, ...]
    kind: str
    line: str
    uses: int

    def attribute(self, key):
        return int(re.search(key + r" = (-?\d+)", self.text)[1])

    def view(self, index):
        """Return the result of an operation that finds its elements at `index(indices)` in its operand."""
        (x,) = self.operands
        return _Value(self.shape, self.kind, lambda i: x.at(index(i)), x.roots, is_computed=x.is_computed)

    def require(self, supported):
        if not supported:
            raise NotImplementedError(f"the simulated GPU lacks this operation: {self.line}")


def _c_type(kind):
    if kind[0] == "i":
        return kind
    return "i64" if kind[0] == "*" else "double" if kind == "f64" else "float"


def _types(text):
    """Return the shape and the kind of each type in a piece of IR."""
    found = re.findall(r"(?:tensor<((?:\d+x)+))?(!tt\.ptr<)?(bf16|f8E4M3FN|[if]\d+)\b", text)
    return [(tuple(map(int, sizes.split("x")[:-1])), "*" * bool(pointer) + kind) for sizes, pointer, kind in found]


def _flat(shape, index):
    return "+".join(f"({i})*{math.prod(shape[d + 1 :])}" for d, i in enumerate(index) if shape[d] > 1) or "0"


def _filled(shape, kind, expression):
    return _Value(shape, kind, lambda _: expression)


def _literal(text, kind):
    if kind[0] == "i":
        return f"({kind})" + {"true": "1", "false": "0"}.get(text, f"{text}ULL")
    if text.startswith("0x"):
        return f"from_{kind}({text})"
    if kind == "f64":
        return float(text).hex()
    value = struct.unpack("f", struct.pack("f", float(text)))[0].hex()
    return f"{value}f" if kind == "f32" else f"from_{kind}(to_{kind}({value}))"


def _formula(op):
    """Return the kind of an elementwise operation's result, and its entry of the form of `_ELEMENTWISE`."""
    given = op.operands[0].kind
    if op.name == "addptr":
        return given, f"{{0}}+(i64){{1}}*{_BYTES[given[1:]]}"
    if op.name in ("cmpi", "cmpf"):
        test = re.match(r" (\w+)", op.text)[1]
        formula = f"{{0}}{_COMPARISONS[test[-2:]]}{{1}}"
        if op.name == "cmpi" and test[0] == "u":  # Unsigned.
            formula = formula.replace("{", "U{")
        elif op.name == "cmpf" and (test[0] == "u") != (test[-2:] == "ne"):  # It treats NaN otherwise than C does.
            formula += "||{0}!={0}||{1}!={1}" if test[0] == "u" else "&&{0}=={0}&&{1}=={1}"
        return "i1", formula
    if op.name == "bitcast":
        bits = "{0}" if given[0] in "i*" else f"to_{given}({{0}})"
        return op.kind, bits if op.kind[0] in "i*" else f"from_{op.kind}({bits})"
    op.require(op.name in _ELEMENTWISE)
    return op.kind, "-{0}" if op.name in ("extsi", "sitofp") and given == "i1" else _ELEMENTWISE[op.name]


class _Translator:
    """The method `_on_NAME` translates the operation NAME, and returns its result or the list of its results."""

    def __init__(self, ttir):
        self.declarations = []
        self.code = []
        self.sites = []
        self._locations = dict(re.findall(r"^(#loc\d*) = (.*)$", ttir, re.M))
        self._mentions = Counter(re.findall(_NAME, ttir))
        self._lines = (line.strip() for line in ttir.splitlines())
        self._values = {}
        header = next(line for line in self._lines if line.startswith("tt.func"))
        for number, (name, text) in enumerate(re.findall(r"(%[\w$.]+): (!tt\.ptr<\w+>|\w+)", header)):
            ((_, kind),) = _types(text)
            given = f"from_f64(arguments[{number}])" if kind[0] in "fb" else f"arguments[{number}]"
            self._values[name] = self._copy(_filled((), kind, given))
            self._values[name].roots = frozenset([number])
        self._region()

    def _region(self):
        """Translate up to the end of a region. Return the values that it yields, and its closing line."""
        yielded = []
        while not (line := next(self._lines)).startswith("}"):
            bare = re.sub(_LOCATION_OR_COMMENT, "", line)
            if label := re.match(r"\^(\w+)", bare):
                self.code.append(f"{label[1]}:;")
                continue
            target, name, text = re.match(r'(?:(%[^=]+?) = )?"?\w+\.([\w.]+)"?(.*)', bare).groups()
            operands = [self._values.get(operand) for operand in re.findall(_NAME, text)]
            if name in ("yield", "reduce.return", "scan.return"):
                yielded = operands
                continue
            shape, kind = (_types(text.rpartition(" : ")[2]) or [((), "")])[-1]
            op = _Operation(name, text, operands, shape, kind, line, self._mentions[target] - 1)
            results = getattr(self, f"_on_{name}", self._elementwise)(op)
            if target:
                results = results if isinstance(results, list) else [results]
                base, _, count = target.partition(":")
                names = [f"{base}#{i}" for i in range(int(count))] if count else target.split(", ")
                self._values.update(zip(names, results, strict=True))
        return yielded, line

    def _variable(self, shape, kind, roots=frozenset()):
        name = f"v{len(self.declarations)}"
        if not shape:
            self.declarations.append(f"{_c_type(kind)} {name};")
            return _Value(shape, kind, lambda _: name, roots, name)
        self.declarations.append(f"static {_c_type(kind)} {name}[{math.prod(shape)}];")
        return _Value(shape, kind, lambda i: f"{name}[{_flat(shape, i)}]", roots, name)

    def _loop(self, shape, body):
        index = [f"d{d}" if n > 1 else "0" for d, n in enumerate(shape)]
        loops = "".join(f"for (i64 {i} = 0; {i} < {n}; {i}++) " for i, n in zip(index, shape, strict=True) if n > 1)
        self.code.append(f"{loops}{{ {body(index)} }}")

    def _assign(self, target, value):
        self._loop(value.shape, lambda i: f"{target.at(i)} = {value.at(i)};")
        target.roots |= value.roots

    def _assign_all(self, targets, values):
        """Assign at the same time, since a value may depend on any of the targets."""
        names = {target.name for target in targets}
        needs_copy = [names & set(re.findall(r"v\d+", value.at(["0"] * len(value.shape)))) for value in values]
        copies = [self._copy(value) if needed else value for value, needed in zip(values, needs_copy, strict=True)]
        for target, copy in zip(targets, copies, strict=True):
            self._assign(target, copy)

    def _copy(self, value):
        variable = self._variable(value.shape, value.kind)
        self._assign(variable, value)
        return variable

    def _stored(self, value):
        return value if value.name else self._copy(value)

    def _elementwise(self, op):
        kind, formula = _formula(op)
        formula = f"({formula.replace('U', f'(u{op.operands[0].kind})')})"
        if kind in ("bf16", "f16", "f8E4M3FN"):
            formula = f"from_{kind}(to_{kind}{formula})"
        formula = f"(({_c_type(kind)})({formula}{'&1' * (kind == 'i1')}))"
        operands = [
            self._copy(x) if x.is_computed and formula.count(f"{{{number}}}") > 1 else x
            for number, x in enumerate(op.operands)
        ]
        roots = frozenset().union(*(x.roots for x in operands if x.kind[0] == "*"))

        def at(index):
            return formula.format(*(f"({x.at(index if x.shape else [])})" for x in operands))

        result = _Value(op.shape, kind, at, roots, is_computed=True)
        # Fewer loops compile faster. The addresses and masks of large tiles would also take much memory.
        worth_keeping = op.uses > 1 and not (kind[0] in "i*" and math.prod(op.shape) > 256)
        is_long = len(at(["d0"] * len(op.shape))) > _LONGEST_EXPRESSION
        return self._copy(result) if worth_keeping or is_long or not op.shape else result

    def _on_constant(self, op):
        kind = op.kind or "i1"
        return _filled(op.shape, kind, _literal(re.match(r" (?:dense<)?([^ >]+)", op.text)[1], kind))

    def _on_poison(self, op):
        return _filled(op.shape, op.kind, "0")

    def _on_get_program_id(self, op):
        return _filled((), "i32", f"id[{'xyz'.index(op.text[1])}]")

    def _on_get_num_programs(self, op):
        return _filled((), "i32", f"grid[{'xyz'.index(op.text[1])}]")

    def _on_make_range(self, op):
        start = op.attribute("start")
        return _Value(op.shape, op.kind, lambda i: f"(i32)({i[0]}+{start})")

    def _on_splat(self, op):
        return op.view(lambda i: [])

    def _on_unsplat(self, op):
        (x,) = op.operands
        return _Value((), x.kind, lambda _: x.at(["0"] * len(x.shape)), x.roots)

    def _on_broadcast(self, op):
        (x,) = op.operands
        if x.is_computed:
            op.operands = [self._copy(x)]
        return op.view(lambda i: [j if n > 1 else "0" for j, n in zip(i, x.shape, strict=True)])

    def _on_expand_dims(self, op):
        axis = op.attribute("axis")
        return op.view(lambda i: i[:axis] + i[axis + 1 :])

    def _on_trans(self, op):
        order = list(map(int, re.search(r"array<i32: ([\d, ]+)>", op.text)[1].split(",")))
        return op.view(lambda i: [i[order.index(d)] for d in range(len(order))])

    def _on_reshape(self, op):
        x = self._stored(op.operands[0])
        return _Value(op.shape, op.kind, lambda i: f"{x.name}[{_flat(op.shape, i)}]", x.roots, x.name)

    def _access(self, op, mask, body, otherwise=lambda i: ""):
        """Run `body(indices)` for each pointer `p` of the first operand, unless it is masked or out of bounds."""
        pointer = op.operands[0]
        size = _BYTES[pointer.kind[1:]]
        inside = "||".join(f"(p >= arguments[{k}] && p + {size} <= ends[{k}])" for k in sorted(pointer.roots))
        fail = f"fault[0] = p; fault[1] = {min(pointer.roots)}; return {len(self.sites)};"
        self.sites.append(self._source_line(op.line))

        def checked(i):
            access = f"i64 p = {pointer.at(i)}; if (!({inside})) {{ {fail} }} {body(i)}"
            return f"if ({mask.at(i)}) {{ {access} }} else {{ {otherwise(i)} }}" if mask else access

        self._loop(pointer.shape, checked)

    def _source_line(self, text):
        while not (found := re.search(r'"([^"]+)":(\d+)', text)) and (inner := re.search(r"#loc\d*", text)):
            text = self._locations[inner[0]]
        return f"{Path(found[1]).name}:{found[2]}" if found else "?"

    def _on_load(self, op):
        pointer, mask, other = (*op.operands, None, None)[:3]
        kind = pointer.kind[1:]
        out = self._variable(pointer.shape, kind)
        other = other or _filled(pointer.shape, kind, f"({kind})0x5A5A5A5A" if kind[0] == "i" else "NAN")
        read = f"*({kind} *)p" if kind[0] == "i" else f"from_{kind}(*(ui{8 * _BYTES[kind]} *)p)"
        self._access(op, mask, lambda i: f"{out.at(i)} = {read};", lambda i: f"{out.at(i)} = {other.at(i)};")
        return out

    def _on_store(self, op):
        pointer, value, mask = (*op.operands, None)[:3]
        kind = pointer.kind[1:]
        to_bits = "" if kind[0] == "i" else f"to_{kind}"
        self._access(op, mask, lambda i: f"*(ui{8 * _BYTES[kind]} *)p = {to_bits}({value.at(i)});")

    def _on_atomic_rmw(self, op):
        pointer, value, mask = op.operands
        kind = pointer.kind[1:]
        formula = _ATOMICS.get(op.text.split(",")[0].strip())
        op.require(formula and kind[0] == "i")
        out = self._copy(_filled(pointer.shape, kind, f"({kind})0x5A5A5A5A"))

        def update(i):
            result = formula.replace("U", f"(u{kind})").format(out.at(i), f"({value.at(i)})")
            return f"{out.at(i)} = *({kind} *)p; *({kind} *)p = {result};"

        self._access(op, mask, update)
        return out

    def _on_dot(self, op):
        a, b, c = op.operands
        if a.kind == "f32" and re.search(r"= tf32\b", op.text):
            a = _in_tf32(a)
            b = _in_tf32(b)
        (m, k), (_, n) = a.shape, b.shape
        op.require(m % 8 == n % 8 == 0)
        out = self._copy(c)
        self.code.append(f"simulated_dot({out.name}, {self._stored(a).name}, {self._stored(b).name}, {m}, {n}, {k});")
        return out

    def _on_histogram(self, op):
        x = self._stored(op.operands[0])
        mask = (*op.operands, _filled(x.shape, "i1", "1"))[1]
        out = self._copy(_filled(op.shape, op.kind, "0"))
        self._loop(x.shape, lambda i: f"if ({mask.at(i)} && (ui32){x.at(i)} < {op.shape[0]}) {out.at([x.at(i)])}++;")
        return out

    def _on_barrier(self, op): ...

    def _on_return(self, op):
        self.code.append("return -1;")

    def _on_br(self, op):
        op.require(not op.operands)
        self.code.append(f"goto {op.text.strip(' ^')};")

    def _on_cond_br(self, op):
        op.require(len(op.operands) == 1)
        taken, other = re.findall(r"\^(\w+)", op.text)
        self.code.append(f"if ({op.operands[0].at([])}) goto {taken}; else goto {other};")

    def _on_for(self, op):
        """The operands are the counter, its start, stop and step, and pairs of a carried value and its first value."""
        names = re.findall(_NAME, op.text)
        start, stop, step = (value.at([]) for value in op.operands[1:4])
        carried = [self._copy(value) for value in op.operands[5::2]]
        self._values.update(zip(names[4::2], carried, strict=True))
        counter = self._values[names[0]] = self._variable((), op.operands[1].kind)
        self.code.append(f"for ({counter.name} = {start}; {counter.name} < {stop}; {counter.name} += {step}) {{")
        self._assign_all(carried, self._region()[0])
        self.code.append("}")
        return carried

    def _on_if(self, op):
        results = [self._variable(shape, kind) for shape, kind in _types(op.text.partition("->")[2])]
        self.code.append(f"if ({op.operands[0].at([])}) {{")
        yielded, end = self._region()
        self._assign_all(results, yielded)
        if end.startswith("} else"):
            self.code.append("} else {")
            self._assign_all(results, self._region()[0])
        self.code.append("}")
        return results

    def _on_reduce(self, op):
        """Combine the elements along an axis in their order. A scan keeps every intermediate result."""
        op.require("reverse = true" not in op.text)
        axis = op.attribute("axis")
        shape = op.operands[0].shape
        index = [f"r{d}" for d in range(len(shape))]
        others = [d for d in range(len(shape)) if d != axis]
        kept = range(len(shape)) if op.name == "scan" else others
        results = [self._variable(tuple(shape[d] for d in kept), x.kind) for x in op.operands]
        totals = [self._variable((), x.kind) for x in op.operands]
        elements = [self._variable((), x.kind) for x in op.operands]
        self._values.update(zip(re.findall(_NAME, next(self._lines)), totals + elements, strict=True))
        self.code += [f"for (i64 r{d} = 0; r{d} < {shape[d]}; r{d}++)" for d in (*others, axis)]
        self.code.append("{")
        self.code += [f"{element.name} = {x.at(index)};" for element, x in zip(elements, op.operands, strict=True)]
        self.code.append(f"if (r{axis}) {{")
        self._assign_all(elements, self._region()[0])
        self.code.append("}")
        for result, total, element in zip(results, totals, elements, strict=True):
            self.code.append(f"{result.at([index[d] for d in kept])} = {total.name} = {element.name};")
        self.code.append("}")
        return results

    _on_scan = _on_reduce


def _in_tf32(x):
    return _Value(x.shape, x.kind, lambda i: f"from_f32(to_f32({x.at(i)}) & ~8191)")
