"""The packed Python environment that `sparkdl pack` builds."""
