"""What the launcher prints: the ranks' output, its status line, and its opening and closing lines.

Start reading at `screen.py`. The dashboard shares the estimates of time and throughput.
"""
