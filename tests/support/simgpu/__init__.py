"""A simulated GPU for the CPU and CUDA builds of torch. tests/README.md shows how tests use it.

Tensors report the device "cuda", `torch.cuda` is unchanged, and torch's CPU kernels do the arithmetic.

| Part | Modules |
|---|---|
| The backend that torch dispatches to | `csrc/`, which `build` compiles and `library` loads |
| What keeps out the kernels that need a real GPU | `csrc/cuda_build.cpp` and `without_triton` |
| What a CUDA build has in `torch._C` | `cuda_bindings` and `nccl`, which `import_hook` installs |
| A kernel that varies by process | `autotuned`, which a test's model uses |
| The tests' side | `plugin` for pytest, the `monitor` of hazards, and the `runner` with its `server` |

| Variable | Meaning |
|---|---|
| `SIMGPU_COUNT` | The number of GPUs, up to 8. The default is 1, and `CUDA_VISIBLE_DEVICES` applies. |
| `SIMGPU_MODELS` | The models of the GPUs, such as `H100,H100-PCIe`; see `cuda_bindings.MODELS`. |
| `SIMGPU_CHECK_BINDING` | If set, a process group must bind the current GPU. NCCL binds one from torch 2.15. |
| `SIMGPU_LOG` | The file to which stream hazards are appended. By default they go to stderr. |
| `SIMGPU_USAGE` | A file of 8 bytes in which all processes count the kernels of their backward passes. |

A process has the simulator if `site/` is in its `PYTHONPATH`.
"""
