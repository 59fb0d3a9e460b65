"""What a library derives from the GPU rejects no resume and no join with mixed hardware. Other data still does."""

import pytest
from forked import EXACT

from outlast.errors import EXIT_REFUSED

FLAG = "--fault_tolerance.mixed_hardware"
SFT = """
import sys, torch
from datasets import Dataset
from tokenizers import Tokenizer, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

torch.version.cuda = torch.version.cuda or "13.0"  # TRL asks for the GPU only in a CUDA build
steps, first_token = map(int, sys.argv[1:])
words = Tokenizer(models.WordLevel({str(number): number for number in range(16)}, "2"))
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
torch.manual_seed(0)
sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
model = LlamaForCausalLM(LlamaConfig(vocab_size=16, **sizes))
rows = Dataset.from_list([{"input_ids": [first_token, *range(3, 6 + i % 4)]} for i in range(64)])
args = SFTConfig(
    "out", max_steps=steps, per_device_train_batch_size=2, gradient_accumulation_steps=2, lr_scheduler_type="constant",
    bf16=False, report_to=[], save_strategy="no", gradient_checkpointing=False, disable_tqdm=True,
)
trainer = SFTTrainer(model, args, train_dataset=rows, processing_class=tokenizer)
print("padding:", args.pad_to_multiple_of)
trainer.train()
"""
NOISE = """
import sys, torch, outlast

torch.manual_seed(0)
model = torch.nn.Linear(4, 1).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
skipped = torch.cuda.get_device_properties(0).multi_processor_count  # as on a real GPU, the draws depend on it
with outlast.run("run", model, optimizer, steps=int(sys.argv[1]), allow_change=["steps"]) as run:
    for step in run:
        for _ in step:
            model(torch.randn(200, 4, device="cuda")[skipped]).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def launch(gpu, directory, models, flags, *args):
    words = ["train.py", "--run-dir=run", "--page=off", "--allow-change=steps", *flags, "--", *map(str, args)]
    options = {"gpus": 2, "env": {"SIMGPU_MODELS": models, "USE_HUB_KERNELS": "NO"}, "timeout_s": 280.0}
    return gpu.outlast("launch", *words, cwd=directory, preload=["trl.trainer.sft_trainer"], **options)


@pytest.fixture
def sft(gpu, tmp_path):
    gpu.close()  # the server has imported tests that import outlast, and then no script counts as unmodified
    (tmp_path / "train.py").write_text(SFT)
    return lambda *args: launch(gpu, tmp_path, *args)


@pytest.mark.timing
def test_trl_keeps_its_padding_on_another_gpu(sft):
    first = sft("H100", ["--groups=1"], 2, 9)
    assert first.code == 0, first.output
    if "padding: 128" not in first.output:
        pytest.skip("this release of TRL doesn't pad by the GPU")
    rejected = sft("", ["--groups=1"], 4, 9)
    assert rejected.code == EXIT_REFUSED, rejected.output
    assert all(text in rejected.output for text in ("Simulated H100 SXM", "Simulated GPU", FLAG))
    assert sft("", ["--groups=1", FLAG], 4, 10).code == EXIT_REFUSED
    resumed = sft("", ["--groups=1", FLAG], 4, 9)
    assert resumed.code == 0 and "resumed from step 2" in resumed.output, resumed.output


@pytest.mark.timing
def test_trl_groups_on_different_gpus_pad_alike(sft):
    result = sft("H100,", ["--groups=2", *EXACT, "--fault_tolerance.min_replica_size=2", FLAG], 3, 9)
    assert result.code == 0, result.output


@pytest.mark.timing
def test_a_loop_resumes_on_a_gpu_that_draws_other_random_numbers(gpu, tmp_path):
    (tmp_path / "train.py").write_text(NOISE)
    assert launch(gpu, tmp_path, "H100", ["--groups=1"], 2).code == 0
    rejected = launch(gpu, tmp_path, "", ["--groups=1"], 4)
    assert rejected.code == EXIT_REFUSED, rejected.output
    assert "Simulated H100 SXM, and this host has Simulated GPU" in rejected.output and FLAG in rejected.output
    resumed = launch(gpu, tmp_path, "", ["--groups=1", FLAG], 4)
    assert resumed.code == 0 and "the data can't be compared" in resumed.output, resumed.output
