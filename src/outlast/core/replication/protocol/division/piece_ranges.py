"""Which pieces a group's microbatches form, if groups split a step's shares; read `splitting.py` first.

A group adds up the microbatches of a share only if it has computed all of them from the share's beginning, one after
another. Any other microbatch is a *later piece*, whose gradient is kept and sent by itself. With shares of four:

    a group's microbatches    0 1 2 3   4 5   10   11
    what it sends             0-3       4-5   10   11
                              a term    a first piece, and two later pieces

The functions here return a complete term like a piece, as the range of its microbatches. They ignore validation
microbatches, which are numbered from `num_microbatches`, because those have no gradient.
"""

from collections.abc import Iterable, Sequence


def pieces_in_order(order: Iterable[int], num_microbatches: int, term_size: int) -> list[range]:
    """Return the pieces and complete terms of a group that computes these microbatches one after another."""
    pieces = list[range]()
    for microbatch in order:
        if microbatch >= num_microbatches:
            continue
        share_start = microbatch - microbatch % term_size
        if pieces and pieces[-1] == range(share_start, microbatch):
            pieces[-1] = range(share_start, microbatch + 1)
        else:
            pieces.append(range(microbatch, microbatch + 1))
    return pieces


def later_pieces(microbatches: frozenset[int], num_microbatches: int, term_size: int) -> set[int]:
    """Return those of a group's microbatches that are later pieces, if it computes them in ascending order."""
    pieces = pieces_in_order(sorted(microbatches), num_microbatches, term_size)
    return {piece.start for piece in pieces if piece.start % term_size != 0}


def early_pieces(pieces: Sequence[range], term_size: int) -> list[range]:
    """Return those of a group's pieces and terms that it can send while it computes the next: all but the last.

    If it has several of the step's first terms, it adds those up instead, and sends their sum at the end.
    """
    first_terms = list[range]()
    term = range(term_size)
    while term in pieces:
        first_terms.append(term)
        term = range(term.stop, term.stop + term_size)
    added_terms = first_terms if len(first_terms) > 1 else []
    return [piece for piece in pieces[:-1] if piece not in added_terms]


def has_whole_terms(microbatches: frozenset[int], num_microbatches: int, term_size: int) -> bool:
    """Return whether a group has all microbatches of each term of which it has any."""
    training = [microbatch for microbatch in microbatches if microbatch < num_microbatches]
    terms = {microbatch // term_size for microbatch in training}
    return len(training) == term_size * len(terms)
