"""A torchtitan config that trains without a GPU or a download."""
