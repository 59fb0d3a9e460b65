# Build from the root of the clone:
#
#     docker build -t outlast:0.8.0 -f deploy/Dockerfile .                                     # CPU
#     docker build -t outlast:0.8.0-cuda -f deploy/Dockerfile --build-arg TORCH_INDEX_URL= .   # CUDA
#
# To include your script, put it into the clone and add `!train.py` to .dockerignore. The image then has it as
# /outlast/train.py. Add the packages that it needs below. Give each build a new tag, because nodes reuse images.
#
# grain and Ray have no wheels for Python 3.15. The patch version is pinned because the example corpus is the source of
# this Python's standard library.
FROM python:3.14.8-slim

# torch.compile (compile.enable) builds kernels at run time, and KubeRay's probes call wget.
RUN apt-get update && apt-get install -y --no-install-recommends g++ wget && rm -rf /var/lib/apt/lists/*

# Package index for torch only. If empty, pip's default index provides the CUDA build.
ARG TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu
WORKDIR /outlast
COPY constraints.txt .
RUN pip install --no-cache-dir -c constraints.txt --no-deps ${TORCH_INDEX_URL:+--index-url "$TORCH_INDEX_URL"} torch
COPY . .
RUN pip install --no-cache-dir -c constraints.txt ".[trainer,hf,s3,ray]"

# GKE mounts the driver's libraries and nvidia-smi here, and leaves it to the image to find them.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=$PATH:/usr/local/nvidia/bin

WORKDIR /
CMD ["outlast", "--help"]
