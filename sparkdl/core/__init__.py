"""The four job types of data-parallel training. Fits of these types run the functions of this package.

The rows are divided among P workers, one RDD partition each. A worker computes the gradient of its part of a minibatch
with NumPy. The job types differ in how the workers' results become the next weights:

     tree aggregation         ring allreduce       model averaging         gossip
          driver ──┐            w0 ──► w1          w0  w1  w2  w3          w0 ──► w1
          ▲    ▲   ▼ broadcast  ▲       │          local steps, then       local steps, then a
         +      +               │       ▼          the mean of all         mix with neighbors
       w0 w1  w2 w3             w3 ◄── w2          workers' weights        w2 ──► w3

    File                 strategy=     Sends        When                 Result
    tree_aggregate.py    "tree"        gradients    every step           that of one worker, up to rounding
    ring_allreduce.py    "ring"        gradients    every step           that of one worker, up to rounding
    model_averaging.py   "averaging"   weights      every few steps      approximate
    gossip.py            "gossip"      weights      every few steps      approximate

Read the files in this order. Each starts with its formula and its `step`. `interfaces.py` describes the arguments.
In the formulas, w are the weights, lr is the learning rate, and opt(g) is the direction that the optimizer derives from
the gradient g. For plain SGD, opt(g) = g.

The trainers in `sparkdl.strategies` supply those arguments, and add timing, stopping and recovery.
"""
