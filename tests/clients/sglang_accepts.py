"""Read command lines and /generate bodies as JSON, and print what SGLang makes of them. This runs in its environment."""

import argparse
import json
import sys

from sglang.srt.managers.io_struct import GenerateReqInput
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.server_args import ServerArgs

given = json.load(sys.stdin)
for body in given["bodies"]:
    request = GenerateReqInput(**body)
    request.normalize_batch_and_arguments()
    SamplingParams(**request.sampling_params).verify(given["vocab_size"])
parser = argparse.ArgumentParser(allow_abbrev=False)
ServerArgs.add_cli_args(parser)
print(json.dumps([vars(parser.parse_args(flags)) for flags in given["commands"]], default=str))
