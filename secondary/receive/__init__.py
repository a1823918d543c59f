"""Takes in the epochs that arrive for a replica.

intake: has whole parts acked and committed; content: the sections that an epoch consists of; assembler: makes whole
parts of frames; budget: the memory that the epochs of all guests share; prefetch: prepares frames while the rest of
their part arrives; expander: makes pages of reduced frames.
"""
