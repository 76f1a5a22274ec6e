"""Print SGLang's flags and the defaults of its request classes as JSON. This runs in SGLang's environment."""

import argparse
import dataclasses
import json

import msgspec
from sglang.srt.managers import io_struct
from sglang.srt.server_args import ServerArgs

ROUTES = {
    "/generate": io_struct.GenerateReqInput(input_ids=[4, 5]),
    "/abort_request": io_struct.AbortReq(rid="none"),
    "/pause_generation": io_struct.PauseGenerationReqInput(),
    "/update_weights_from_disk": io_struct.UpdateWeightFromDiskReqInput(model_path="CHECKPOINT", weight_version="1"),
    "/begin_weight_update": io_struct.BeginWeightUpdateReqInput(),
    "/update_weights_from_tensor": io_struct.UpdateWeightsFromTensorReqInput(serialized_named_tensors="WEIGHTS"),
    "/end_weight_update": io_struct.EndWeightUpdateReqInput(),
    "/update_weight_version": io_struct.UpdateWeightVersionReqInput(new_version="2"),
    "/weights_checker": io_struct.CheckWeightsReqInput(action="checksum"),
    "/continue_generation": io_struct.ContinueGenerationReqInput(),
    "/release_memory_occupation": io_struct.ReleaseMemoryOccupationReqInput(tags=["kv_cache"]),
    "/resume_memory_occupation": io_struct.ResumeMemoryOccupationReqInput(tags=["kv_cache"]),
    "InitGroup": io_struct.InitWeightsUpdateGroupReqInput(
        master_address="a", master_port=1, rank_offset=1, world_size=2
    ),
    "Bucket": io_struct.UpdateWeightsFromDistributedReqInput(names=["a"], dtypes=["float32"], shapes=[[1]]),
}


def fields(request):
    """Return every field with its value, as a client that sends the whole class would."""
    if dataclasses.is_dataclass(request):
        return msgspec.to_builtins(dataclasses.asdict(request))
    return msgspec.to_builtins(msgspec.structs.asdict(request))


parser = argparse.ArgumentParser()
ServerArgs.add_cli_args(parser)
flags = {action.option_strings[0]: action.option_strings for action in parser._actions if action.option_strings}
print(json.dumps({"flags": flags, "requests": {route: fields(request) for route, request in ROUTES.items()}}))
