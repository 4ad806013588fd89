"""The released location of the rules for defaults. Its modules are aliases into `sparkdl.defaults` and `apps`."""
