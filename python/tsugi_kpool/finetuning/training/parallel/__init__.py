"""How the ranks of a job and the workers of an elastic run divide the training. Start at ``mode.py``.

The base model never crosses the link: the ranks compare it, and stop if it differs. They wait for the slowest rank to
load it. If their default dtypes differ, all use float32, or float16 for a language model on GPUs of which only some
have bfloat16. On a slow link, they log and save less often, but save at least once an hour.

With DDP, a rank that saves by itself has every completed step. With local SGD, it lacks the last deltas of the others,
so the resumed run trains the rows of those steps again. If no rank that trains is left, the run resumes from its last
regular checkpoint. torchrun kills a rank 30 s after a signal, so each rank saves by itself if saving together takes
over 12 s. A run of local SGD resumes with local SGD.
"""
