name: GPU report
description: Results of the CUDA kernels on your GPU, whether they pass or fail
title: "GPU report: "
body:
  - type: markdown
    attributes:
      value: |
        Install the [wheel with the CUDA kernels](https://github.com/tsugiai/tsugi-kpool/releases), and run this on an idle GPU:

            tsugi-kpool bench --verify --json gpu-report.json

        [A notebook](https://github.com/tsugiai/tsugi-kpool/blob/main/docs/notebooks/gpu_report.ipynb) does the same on Colab or Kaggle.
        The file holds no paths, and no names of users or hosts.
  - type: textarea
    id: report
    attributes: { label: Report, description: "Drag gpu-report.json here. It is useful even if the command crashed." }
    validations: { required: true }
  - type: textarea
    id: remarks
    attributes: { label: Remarks, description: "For example, whether the GPU was shared, or how the command ended." }
