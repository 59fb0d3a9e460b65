"""What a rank knows of the launch that has started it. Imports no torch.

Start reading at `rank_plan.py`, and then `launch_context.py`.
"""
