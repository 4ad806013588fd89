"""A pytest plugin that keeps Hypothesis from parsing every imported module of the project for constants to draw.

That takes seconds in each test process, and makes a test's examples depend on the tests that ran before.
"""

from hypothesis.internal.conjecture import providers

providers._get_local_constants = lambda: providers._local_constants
