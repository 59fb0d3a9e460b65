"""A loopback server that answers TRL's vLLM client, with a transformers model.

Requests are TRL's own. vLLM's NCCL transfer of the weights is replaced by a queue, so the server runs in the trainer's
process. Weight updates follow `Worker` and `MultiprocExecutor` of vLLM 0.31.
"""

import json
import queue
import threading
from collections import deque
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import torch
from packaging.version import Version
from transformers import AutoModelForCausalLM

_MODEL = {"logprobs_mode": "processed_logprobs", "quantization": None}
_CONFIG = {"weight_transfer_config": {}, "lora_config": None, "model_config": _MODEL}
_VERSION = Version("0.32.0")
"""Later versions send weights through vLLM's own classes."""
_ANSWERS = {"/v1/models": {"data": [{"id": "model"}]}, "/server_info": {"vllm_config": _CONFIG}}
_weights = queue.Queue[torch.Tensor]()


class Workers:
    """The server's workers, which all execute each call and queue their replies."""

    def __init__(self, count: int) -> None:
        self.is_updating, self._replies = False, [deque[str]() for _ in range(count)]

    def call(self, path: str) -> str:
        """Start, continue or finish a weight update, and return the error that the server reports, or ""."""
        error = ""
        if path == "/start_weight_update" and self.is_updating:
            error = "start_weight_update called while a weight update is already active."
        elif path != "/start_weight_update" and not self.is_updating:
            error = f"{path[1:]} called without a matching start_weight_update."
        else:
            self.is_updating = path != "/finish_weight_update"
        for replies in self._replies:
            replies.append(error)
        # The executor stops reading at the first error, so it takes the other workers' errors for later replies.
        return next(filter(None, (replies.popleft() for replies in self._replies)), "")


def serve(path: str, assign: Any = setattr, seeded: bool = False, workers: Workers | None = None) -> str:
    """Start a server, make TRL believe that vLLM is installed, and return the URL.

    Args:
        path: The model's directory.
        assign: Sets an attribute of TRL.
        seeded: Whether completions depend only on the prompt and the weights.
        workers: The server's workers. Default: one.
    """
    from trl.generation import vllm_client, vllm_generation

    model, workers = AutoModelForCausalLM.from_pretrained(path), workers or Workers(1)

    def sample(prompt: list[int], index: int, length: int) -> dict[str, Any]:
        generator, ids, logprobs = torch.Generator(), list[int](), list[float]()
        generator.manual_seed(sum(prompt) + 100 * index) if seeded else generator.seed()
        while len(ids) < length and 1 not in ids:
            scores = model(torch.tensor([prompt + ids])).logits[0, -1].log_softmax(0)
            ids.append(int(torch.multinomial(scores.exp(), 1, generator=generator)))
            logprobs.append(float(scores[ids[-1]]))
        listed = {"tokens": [f"token_id:{i}" for i in ids], "token_logprobs": logprobs, "top_logprobs": [{}] * len(ids)}
        return {"prompt_token_ids": prompt, "token_ids": ids, "logprobs": listed}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._reply(_ANSWERS.get(self.path.partition("?")[0], {}))

        @torch.no_grad()
        def do_POST(self) -> None:
            body, choices = json.loads(self.rfile.read(int(self.headers["Content-Length"])) or "{}"), []
            if "weight" in self.path and (error := workers.call(self.path)):
                self._reply({"error": {"message": error}}, 500)
                return
            if self.path == "/update_weights":
                for name in body["update_info"]["names"]:
                    model.get_parameter(name).copy_(_weights.get(timeout=60))
            elif self.path == "/v1/completions":
                assert not workers.is_updating, "the weights are on the meta device"
                choices = [sample(p, i, body["max_tokens"]) for p in body["prompt"] for i in range(body["n"])]
            self._reply({"choices": choices})

        def _reply(self, answer: dict[str, Any], status: int = 200) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

        def log_message(self, format: str, *args: Any) -> None:
            pass

    def send(iterator: Any, **_: Any) -> None:
        for _name, values in iterator:
            _weights.put(values.clone())

    for module in (vllm_client, vllm_generation):
        assign(module, "is_vllm_available", lambda min_version="0.0": Version(min_version) <= _VERSION)
    assign(vllm_client.VLLMClient, "init_communicator", lambda *_, **__: None)
    assign(vllm_client, "_HAS_STATEFUL_TRAINER_ENGINE", True)
    vllm_client.__dict__["packed_nccl_broadcast_producer"] = send
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"
