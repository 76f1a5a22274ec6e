"""Translate a kernel from Triton's IR into C, with a bounds check on every load and store.

Floats of up to 32 bits are held as `float`, and rounded to their type after each operation. Integers wrap as on a GPU.
"""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Callable
from dataclasses import dataclass

PRELUDE = r"""
#include <stdint.h>
#include <math.h>
typedef int64_t i64; typedef int32_t i32; typedef int16_t i16; typedef int8_t i8; typedef uint8_t i1;
typedef uint64_t ui64; typedef uint32_t ui32; typedef uint16_t ui16; typedef uint8_t ui8; typedef uint8_t ui1;
#define I static inline __attribute__((always_inline))
#define BITS(A, B, x) (((union { A a; B b; }){ .a = (x) }).b)
I float from_f32(ui32 x) { return BITS(ui32, float, x); }
I ui32 to_f32(float x) { return BITS(float, ui32, x); }
I double from_f64(ui64 x) { return BITS(ui64, double, x); }
I ui64 to_f64(double x) { return BITS(double, ui64, x); }
I float from_bf16(ui16 x) { return from_f32((ui32)x << 16); }
I ui16 to_bf16(float x) { ui32 u = to_f32(x); return x != x ? 0x7FFF : (u + 0x7FFF + (u >> 16 & 1)) >> 16; }
I float from_f16(ui16 x) { return BITS(ui16, _Float16, x); }
I ui16 to_f16(float x) { return BITS(_Float16, ui16, (_Float16)x); }
I float from_f8E4M3FN(ui8 x) { return (x & 127) == 127 ? NAN : from_f32((x & 128u) << 24 | (x & 127) << 20) * 0x1p120f; }
I ui8 to_f8E4M3FN(float x) {  /* A GPU saturates. */
  float a = fabsf(x) > 448 ? 448 : fabsf(x); ui32 u = to_f32(a), sign = to_f32(x) >> 24 & 128;
  if (x != x) return 127;
  return sign | (a < 0x1p-6f ? (ui32)rintf(a * 512) : ((u + 0x7FFFF + (u >> 20 & 1)) >> 20) - (120 << 3));
}
typedef float f8 __attribute__((vector_size(32), aligned(4)));
__attribute__((optimize("O3", "fp-contract=fast"), noinline, unused))
static void dot(float *restrict c, const float *restrict a, const float *restrict b, int m, int n, int k) {
  for (int i = 0; i < m; i += 8) for (int j = 0; j < n; j += 8) {
    f8 sums[8];
    for (int r = 0; r < 8; r++) sums[r] = *(f8 *)(c + (i + r) * n + j);
    for (int l = 0; l < k; l++) for (int r = 0; r < 8; r++) sums[r] += a[(i + r) * k + l] * *(f8 *)(b + l * n + j);
    for (int r = 0; r < 8; r++) *(f8 *)(c + (i + r) * n + j) = sums[r];
  }
}
"""
BYTES = dict(i1=1, i8=1, i16=2, i32=4, i64=8, f8E4M3FN=1, bf16=2, f16=2, f32=4, f64=8)
_COMPARE = dict(eq="==", ne="!=", lt="<", le="<=", gt=">", ge=">=")
#: {0} and {1} are the operands, and U makes one unsigned.
_ELEMENTWISE = dict(
    addi="U{0}+U{1}", subi="U{0}-U{1}", muli="U{0}*U{1}", andi="{0}&{1}", ori="{0}|{1}", xori="{0}^{1}",
    divsi="{1}?{0}/{1}:-1", remsi="{1}?{0}%{1}:-1", divui="{1}?U{0}/U{1}:-1", remui="{1}?U{0}%U{1}:-1",
    shli="U{0}<<{1}", shrsi="{0}>>{1}", shrui="U{0}>>{1}", absi="{0}<0?-{0}:{0}",
    minsi="{0}<{1}?{0}:{1}", maxsi="{0}>{1}?{0}:{1}", minui="U{0}<U{1}?{0}:{1}", maxui="U{0}>U{1}?{0}:{1}",
    addf="{0}+{1}", subf="{0}-{1}", mulf="{0}*{1}", divf="{0}/{1}", precise_divf="{0}/{1}", negf="-{0}",
    maxnumf="{0}>{1}||{1}!={1}?{0}:{1}", minnumf="{0}<{1}||{1}!={1}?{0}:{1}",
    maximumf="{0}>{1}||{0}!={0}?{0}:{1}", minimumf="{0}<{1}||{0}!={0}?{0}:{1}",
    exp="expf({0})", exp2="exp2f({0})", log="logf({0})", log2="log2f({0})", sqrt="sqrtf({0})", rsqrt="1/sqrtf({0})",
    absf="fabs({0})", ceil="ceil({0})", floor="floor({0})", cos="cosf({0})", sin="sinf({0})", fma="fmaf({0},{1},{2})",
    select="{0}?{1}:{2}", extsi="{0}", extui="U{0}", trunci="{0}", extf="{0}", truncf="{0}", fp_to_fp="{0}",
    sitofp="{0}", uitofp="U{0}", fptosi="{0}", fptoui="(ui64){0}",
)  # fmt: skip


@dataclass
class Value:
    """`at` gives the C expression of one element. `roots` are the arguments from which a pointer derives."""

    shape: tuple[int, ...]
    kind: str
    at: Callable[[list[str]], str]
    roots: frozenset[int] = frozenset()
    name: str | None = None


def _c_type(kind: str) -> str:
    return "i64" if kind[0] == "*" else kind if kind[0] == "i" else "double" if kind == "f64" else "float"


def _types(text: str) -> list[tuple[tuple[int, ...], str]]:
    found = re.findall(r"(?:tensor<((?:\d+x)+))?(!tt\.ptr<)?(bf16|f8E4M3FN|[if]\d+)\b", text)
    return [(tuple(map(int, dims.split("x")[:-1])), "*" * bool(pointer) + kind) for dims, pointer, kind in found]


def _flat(shape: tuple[int, ...], index: list[str]) -> str:
    return "+".join(f"({i})*{math.prod(shape[d + 1 :])}" for d, i in enumerate(index) if shape[d] > 1) or "0"


def _literal(text: str, kind: str) -> str:
    if kind[0] == "i":
        return f"({kind})" + {"true": "1", "false": "0"}.get(text, f"{text}ULL")
    if text.startswith("0x"):
        return f"from_{kind}({text})"
    value = float(text) if kind == "f64" else struct.unpack("f", struct.pack("f", float(text)))[0]
    return f"from_{kind}(to_{kind}({value.hex()}))"


class Translator:
    """`source` defines `launch`, which returns the index in `sites` of an access that is out of bounds, or -1."""

    def __init__(self, ttir: str) -> None:
        self._locations = dict(re.findall(r"^(#loc\d*) = (.*)$", ttir, re.M))
        self._lines = iter(line.strip() for line in ttir.splitlines())
        self._values: dict[str, Value] = {}
        self._declarations: list[str] = []
        self._code: list[str] = []
        self.sites: list[str] = []
        header = next(line for line in self._lines if line.startswith("tt.func"))
        self.arguments = re.findall(r"(%[\w$.]+): (!tt\.ptr<\w+>|\w+)", header)
        for number, (name, text) in enumerate(self.arguments):
            kind = _types(text)[0][1]
            given = f"from_f64(A[{number}])" if kind[0] in "fb" else f"A[{number}]"
            self._values[name] = self._store(Value((), kind, lambda _, given=given: given, frozenset([number])))
        self._block()
        self.source = "\n".join((
            PRELUDE, "static int program(const i64 *A, const i64 *LO, const i64 *HI, i64 *BAD, i32 *P, i32 *G) {",
            *self._declarations, *self._code, "return -1; }",
            "int launch(const i64 *A, const i64 *LO, const i64 *HI, i64 *BAD, i32 *G, int backwards) {",
            "i64 n = (i64)G[0] * G[1] * G[2]; for (i64 j = 0; j < n; j++) { i64 k = backwards ? n - 1 - j : j;",
            "i32 P[3] = {k % G[0], k / G[0] % G[1], k / G[0] / G[1]}; int site = program(A, LO, HI, BAD, P, G);",
            "if (site >= 0) return site; } return -1; }",
        ))  # fmt: skip

    def _where(self, text: str) -> str:
        while not (found := re.search(r'"([^"]+)":(\d+)', text)) and (inner := re.search(r"#loc\d*", text)):
            text = self._locations[inner[0]]
        return f"{found[1]}:{found[2]}" if found else "?"

    def _variable(self, shape: tuple[int, ...], kind: str, roots: frozenset[int] = frozenset()) -> Value:
        name = f"v{len(self._declarations)}"
        size = f"[{math.prod(shape)}]" if shape else ""
        self._declarations.append(f"{'static ' * bool(shape)}{_c_type(kind)} {name}{size};")
        return Value(shape, kind, lambda i: f"{name}[{_flat(shape, i)}]" if shape else name, roots, name)

    def _loop(self, shape: tuple[int, ...], body: Callable[[list[str]], str]) -> None:
        index = [f"d{d}" for d in range(len(shape))]
        loops = "".join(f"for (int {i} = 0; {i} < {n}; {i}++) " for i, n in zip(index, shape, strict=True))
        self._code.append(f"{loops}{{ {body(index)} }}")

    def _assign(self, target: Value, value: Value) -> Value:
        self._loop(value.shape, lambda i: f"{target.at(i)} = {value.at(i)};")
        target.roots |= value.roots
        return target

    def _store(self, value: Value) -> Value:
        return self._assign(self._variable(value.shape, value.kind), value)

    def _assign_all(self, targets: list[Value], values: list[Value]) -> None:
        for target, copy in zip(targets, [self._store(value) for value in values], strict=True):
            self._assign(target, copy)

    def _block(self) -> tuple[list[Value], str]:
        """Translate up to the end of a region. Return the values that it yields, and its closing line."""
        yielded: list[Value] = []
        while not (raw := next(self._lines)).startswith("}"):
            line = re.sub(r" loc\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)|//.*", "", raw)
            if line.startswith("^"):
                self._code.append(f"{re.match(r'.(\w+)', line)[1]}:;")
                continue
            name, op, rest = re.match(r'(?:(%[^=]+?) = )?"?\w+\.([\w.]+)"?(.*)', line).groups()
            used = [self._values.get(x) for x in re.findall(r"%[\w$.-]+(?:#\d+)?", rest)]
            if op in ("yield", "reduce.return", "scan.return"):
                yielded = used
            elif (results := self._operation(op, rest, used, raw)) is not None and name:
                results = results if isinstance(results, list) else [results]
                base = name.partition(":")[0]
                names = [f"{base}#{i}" for i in range(len(results))] if ":" in name else name.split(", ")
                self._values.update(zip(names, results, strict=True))
        return yielded, raw

    def _checked(self, pointer: Value, mask: Value | None, raw: str, body: Callable[[list[str]], str]) -> None:
        size = BYTES[pointer.kind[1:]]
        inside = "||".join(f"(p >= LO[{k}] && p + {size} <= HI[{k}])" for k in sorted(pointer.roots))
        fail = f"BAD[0] = p; BAD[1] = {min(pointer.roots)}; return {len(self.sites)};"
        self.sites.append(self._where(raw))
        self._loop(
            pointer.shape,
            lambda i: (
                f"if ({mask.at(i) if mask else 1}) {{ i64 p = {pointer.at(i)}; if (!({inside})) {{ {fail} }} {body(i)} }}"
            ),
        )

    def _operation(self, op: str, rest: str, used: list, raw: str) -> Value | list[Value] | None:
        if op in ("for", "if", "reduce", "scan"):
            return getattr(self, f"_{op}")(rest, used)
        types = _types(rest.rpartition(" : ")[2])
        shape, kind = types[-1] if types else ((), "")
        x = used[0] if used else None
        number = lambda key: int(re.search(key + r" = (-?\d+)", rest)[1])  # noqa: E731
        view = lambda index: Value(shape, kind, lambda i: x.at(index(i)), x.roots)  # noqa: E731
        match op:
            case "constant" | "poison":
                text = re.match(r" (?:dense<)?([^ >]+)", rest)[1] if op == "constant" else "0"
                kind = kind or "i1"
                return Value(shape, kind, lambda _: _literal(text, kind))
            case "get_program_id" | "get_num_programs":
                return Value((), "i32", lambda _: f"{'P' if op == 'get_program_id' else 'G'}[{'xyz'.index(rest[1])}]")
            case "make_range":
                start = number("start")
                return Value(shape, kind, lambda i: f"({i[0]}+{start})")
            case "splat":
                return view(lambda i: [])
            case "unsplat":
                return Value((), x.kind, lambda _: x.at(["0"] * len(x.shape)), x.roots)
            case "broadcast":
                return view(lambda i: [j if n > 1 else "0" for j, n in zip(i, x.shape, strict=True)])
            case "expand_dims":
                axis = number("axis")
                return view(lambda i: i[:axis] + i[axis + 1 :])
            case "trans":
                order = list(map(int, re.search(r"array<i32: ([\d, ]+)>", rest)[1].split(",")))
                return view(lambda i: [i[order.index(d)] for d in range(len(order))])
            case "reshape":
                name = self._store(x).name
                return Value(shape, kind, lambda i: f"{name}[{_flat(shape, i)}]", x.roots, name)
            case "load" | "atomic_rmw":
                kind = x.kind[1:]
                atomic = op == "atomic_rmw"
                mask, other = (used[2], None) if atomic else (*used[1:], None, None)[:2]
                assert not atomic or (rest.startswith(" add") and kind[0] == "i"), raw
                out = self._variable(x.shape, kind)
                if mask:
                    undefined = f"({kind})0x5A5A5A5A" if kind[0] == "i" else "NAN"
                    self._assign(out, other or Value(x.shape, kind, lambda _: undefined))
                read = f"*({kind} *)p" if kind[0] == "i" else f"from_{kind}(*(ui{8 * BYTES[kind]} *)p)"
                add = lambda i: f"{read} += {used[1].at(i)};" if atomic else ""  # noqa: E731
                self._checked(x, mask, raw, lambda i: f"{out.at(i)} = {read}; {add(i)}")
                return out
            case "store":
                kind, mask = x.kind[1:], (*used, None)[2]
                bits = "" if kind[0] == "i" else f"to_{kind}"
                self._checked(x, mask, raw, lambda i: f"*(ui{8 * BYTES[kind]} *)p = {bits}({used[1].at(i)});")
            case "dot":
                a, b, c = map(self._store, used)
                for operand in (a, b) if a.kind == "f32" and re.search(r"= tf32\b", rest) else ():
                    self._loop(operand.shape, lambda i, x=operand: f"{x.at(i)} = from_f32(to_f32({x.at(i)}) & ~8191);")
                (m, k), n = a.shape, b.shape[1]
                assert m % 8 == n % 8 == 0, raw
                self._code.append(f"dot({c.name}, {a.name}, {b.name}, {m}, {n}, {k});")
                return c
            case "histogram":
                out = self._store(Value(shape, kind, lambda _: "0"))
                wanted = lambda i: used[1].at(i) if used[1:] else 1  # noqa: E731
                self._loop(
                    x.shape, lambda i: f"if ({wanted(i)} && (ui32){x.at(i)} < {shape[0]}) {out.at([x.at(i)])}++;"
                )
                return out
            case "return":
                self._code.append("return -1;")
            case "br" | "cond_br":
                assert len(used) == (op == "cond_br"), raw
                jumps = [f"goto {label};" for label in re.findall(r"\^(\w+)", rest)]
                self._code.append(f"if ({x.at([])}) {jumps[0]} else {jumps[1]}" if used else jumps[0])
            case "barrier":
                pass
            case _:
                return self._elementwise(op, rest, used, shape, kind, raw)
        return None

    def _elementwise(self, op: str, rest: str, used: list[Value], shape: tuple, kind: str, raw: str) -> Value:
        x, roots = used[0], frozenset().union(*(value.roots for value in used if value.kind[0] == "*"))
        if op == "addptr":
            kind, form = x.kind, f"{{0}}+(i64){{1}}*{BYTES[x.kind[1:]]}"
        elif op in ("cmpi", "cmpf"):
            kind, test = "i1", re.match(r" (\w+)", rest)[1]
            form = f"{{0}}{_COMPARE[test[-2:]]}{{1}}"
            if op == "cmpi" and test[0] == "u":
                form = form.replace("{", "U{")
            elif op == "cmpf" and (test[0] == "u") != (test[-2:] == "ne"):
                form += "||{0}!={0}||{1}!={1}" if test[0] == "u" else "&&{0}=={0}&&{1}=={1}"
        elif op == "bitcast":
            form = "{0}" if x.kind[0] in "i*" else f"to_{x.kind}({{0}})"
            form = form if kind[0] in "i*" else f"from_{kind}({form})"
        elif op in _ELEMENTWISE:
            form = "-{0}" if op in ("extsi", "sitofp") and x.kind == "i1" else _ELEMENTWISE[op]
        else:
            raise NotImplementedError(f"the simulated GPU lacks this operation: {raw}")
        form = f"({form.replace('U', f'(u{x.kind})')})"
        if kind in ("bf16", "f16", "f8E4M3FN"):
            form = f"from_{kind}(to_{kind}{form})"
        form = f"(({_c_type(kind)})({form}{'&1' * (kind == 'i1')}))"
        out = Value(shape, kind, lambda i: form.format(*(f"({v.at(i if v.shape else [])})" for v in used)), roots)
        # Addresses and masks of large tiles are computed where they are used.
        lazy = kind[0] in "i*" and math.prod(shape) > 256 and len(out.at(["d0"] * len(shape))) < 400
        return out if lazy else self._store(out)

    def _for(self, rest: str, used: list) -> list[Value]:
        names = re.findall(r"%[\w$.-]+(?:#\d+)?", rest)
        start, stop, step = (value.at([]) for value in used[1:4])
        carried = [self._store(value) for value in used[5::2]]
        self._values.update(zip(names[4::2], carried, strict=True))
        counter = self._values[names[0]] = self._variable((), used[1].kind)
        self._code.append(f"for ({counter.name} = {start}; {counter.name} < {stop}; {counter.name} += {step}) {{")
        self._assign_all(carried, self._block()[0])
        self._code.append("}")
        return carried

    def _if(self, rest: str, used: list) -> list[Value]:
        results = [self._variable(*one) for one in _types(rest.partition("->")[2])]
        self._code.append(f"if ({used[0].at([])}) {{")
        while True:
            yielded, end = self._block()
            self._assign_all(results, yielded)
            self._code.append("} else {" if end.startswith("} else") else "}")
            if not end.startswith("} else"):
                return results

    def _reduce(self, rest: str, used: list[Value], scan: bool = False) -> list[Value]:
        assert "reverse = true" not in rest
        axis, shape = int(re.search(r"axis = (\d+)", rest)[1]), used[0].shape
        index = [f"r{d}" for d in range(len(shape))]
        others = [d for d in range(len(shape)) if d != axis]
        kept = range(len(shape)) if scan else others
        results = [self._variable(tuple(shape[d] for d in kept), x.kind) for x in used]
        totals, news = ([self._variable((), x.kind) for x in used] for _ in range(2))
        self._values.update(zip(re.findall(r"%[\w$.-]+", next(self._lines)), totals + news, strict=True))
        self._code += [f"for (int r{d} = 0; r{d} < {shape[d]}; r{d}++)" for d in (*others, axis)] + ["{"]
        self._code += [f"{new.name} = {x.at(index)};" for new, x in zip(news, used, strict=True)]
        self._code.append(f"if (r{axis}) {{")
        self._assign_all(news, self._block()[0])
        self._code.append("}")
        for result, total, new in zip(results, totals, news, strict=True):
            self._code.append(f"{result.at([index[d] for d in kept])} = {total.name} = {new.name};")
        self._code.append("}")
        return results

    def _scan(self, rest: str, used: list[Value]) -> list[Value]:
        return self._reduce(rest, used, scan=True)
