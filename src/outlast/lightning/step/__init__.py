"""The batches of one optimizer step, as the microbatches of a step of `outlast.run`. Uses private names of Lightning.

Every process runs Lightning's loop for every batch, so hooks run in Lightning's order. Only the closure of a batch
(`training_step`, zeroing the gradient, backward) is replaced.

Start reading at `plan`, which decides who computes each batch, and then at `executor`, which follows that plan with the
help of the other modules. Throughout, `index` counts the batches of the epoch, and `i` those of the step.
"""
