"""Float accumulation, which fixes the order of the additions. Start reading at `shares.py`.

1. Autograd adds a share's microbatches in `p.grad` (`share_accumulator.py`, `running_share.py`, `factors.py`), and
   `share_watcher.py` notices a program for which that is wrong.
2. `join` adds the ranks' shares to a term (`terms.py`).
3. `settle` adds the terms of all groups in their order (`term_reduction.py`, `term_exchange.py`). If several groups
   have computed one share, it first adds their pieces (`pieces.py`), most of which have travelled during the
   computation (`early_pieces.py`).
"""
