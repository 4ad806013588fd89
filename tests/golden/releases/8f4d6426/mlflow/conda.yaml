channels:
- conda-forge
dependencies:
- python=3.14.8
- pip<=26.2.1
- pip:
  - mlflow==3.19.0
  - filelock==4.8.0
  - numba==0.68.1
  - numpy==2.5.5
  - pandas==3.1.2
  - pyarrow==26.0.1
  - safetensors==0.8.0
  - threadpoolctl==3.8.0
  - tqdm==4.70.2
  - tzdata==2026.6
name: mlflow-env
