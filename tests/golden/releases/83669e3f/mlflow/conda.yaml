channels:
- conda-forge
dependencies:
- python=3.11.7
- pip<=23.2.1
- pip:
  - mlflow==3.18.0
  - numba==0.68.1
  - numpy==2.4.6
  - pandas==2.3.3
  - pyarrow==26.0.1
  - safetensors==0.8.0
  - threadpoolctl==3.8.0
  - tqdm==4.70.1
  - typing-extensions==4.16.0
  - tzdata==2026.6
name: mlflow-env
