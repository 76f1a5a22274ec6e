"""Record the fields of SGLang's request classes and their defaults, by route: `python sglang_requests.py SGLANG_PACKAGE`.

This only parses the source, so an unpacked wheel is enough. Fields without a default are recorded as "required".
"""

import ast
import json
import sys
from pathlib import Path

RECORD = Path(__file__).with_suffix(".json")
CLASSES = {
    "/generate": "GenerateReqInput",
    "sampling_params": "SamplingParams",
    "/abort_request": "AbortReq",
    "/pause_generation": "PauseGenerationReqInput",
    "/continue_generation": "ContinueGenerationReqInput",
    "/release_memory_occupation": "ReleaseMemoryOccupationReqInput",
    "/resume_memory_occupation": "ResumeMemoryOccupationReqInput",
    "/init_weights_update_group": "InitWeightsUpdateGroupReqInput",
    "/destroy_weights_update_group": "DestroyWeightsUpdateGroupReqInput",
    "/begin_weight_update": "BeginWeightUpdateReqInput",
    "/end_weight_update": "EndWeightUpdateReqInput",
    "/update_weights_from_distributed": "UpdateWeightsFromDistributedReqInput",
    "/update_weights_from_tensor": "UpdateWeightsFromTensorReqInput",
    "/update_weights_from_disk": "UpdateWeightFromDiskReqInput",
    "/update_weight_version": "UpdateWeightVersionReqInput",
    "/weights_checker": "CheckWeightsReqInput",
    "/start_profile": "ProfileReq",
    "/load_lora_adapter_from_tensors": "LoadLoRAAdapterFromTensorsReqInput",
    "/unload_lora_adapter": "UnloadLoRAAdapterReqInput",
}
NAMED_VALUES = {"TOP_K_ALL": 1 << 30, "ProfileReqType.START_PROFILE": 1}


def default_of(value):
    if isinstance(value, ast.Call):
        value = next(keyword.value for keyword in value.keywords if keyword.arg == "default")
    return "required" if value is None else NAMED_VALUES.get(ast.unparse(value)) or ast.literal_eval(value)


def request_fields(package):
    files = (Path(package, "srt", name) for name in ("managers/io_struct.py", "sampling/sampling_params.py"))
    classes = {node.name: node for file in files for node in ast.parse(file.read_text()).body if hasattr(node, "bases")}

    def fields(node):
        bases = [fields(classes[name]) for name in map(ast.unparse, node.bases) if name in classes]
        own = {line.target.id: default_of(line.value) for line in node.body if isinstance(line, ast.AnnAssign)}
        return {name: default for part in (*bases, own) for name, default in part.items()}

    return {route: fields(classes[name]) for route, name in CLASSES.items()}


if __name__ == "__main__":
    lines = (f"{json.dumps(route)}: {json.dumps(fields)}" for route, fields in request_fields(sys.argv[1]).items())
    RECORD.write_text("{\n" + ",\n".join(lines) + "\n}\n")
