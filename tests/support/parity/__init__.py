"""Generated training programs that test parity with plain PyTorch and identity across resumes and heals."""
