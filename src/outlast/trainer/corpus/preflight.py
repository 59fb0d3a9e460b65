"""Validation of a run's data before anything is downloaded or created, shared by `train`, `launch` and `config`.

Imports no torch.
"""

from outlast.config import DEFAULT_TRAINER
from outlast.trainer.config import Config
from outlast.trainer.corpus.build import RunData, open_data
from outlast.trainer.corpus.tokenizer.hf_format import check_pretrained_tokenizer


def check_inputs(config: Config) -> RunData:
    """Open the corpora that a config names, and check that their tokenizer matches any pretrained weights.

    Args:
        config: The config of a trainer that reads the corpus at `data.path`.

    Raises:
        ConfigError: The model doesn't exist.
        DataError: A corpus is unusable, or its tokenizer differs from that of the weights.
        StorageError: The default corpus couldn't be written to its cache.
    """
    data = open_data(config)
    if config.job.trainer == DEFAULT_TRAINER:  # A custom trainer may build a different model.
        check_pretrained_tokenizer(config.model, data.corpus)
    return data
