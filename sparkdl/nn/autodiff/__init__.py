"""Reverse-mode automatic differentiation of NumPy code.

Built-in layers are single operations on the tape. The `autograd` package is not used: it needs its own `numpy`
namespace for functions such as `concatenate`, and its trace counter is shared by all threads.
"""
