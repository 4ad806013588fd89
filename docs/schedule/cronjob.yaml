# Nightly retraining with local Spark in one pod. Up to two retries resume from the last checkpoint.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: retrain-flights
spec:
  schedule: "0 3 * * *"
  timeZone: America/New_York
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      backoffLimit: 2
      podFailurePolicy:
        rules:
          - action: FailJob # retrying cannot fix an invalid configuration or invalid data
            onExitCodes:
              containerName: retrain
              operator: In
              values: [2, 3]
      template:
        spec:
          restartPolicy: Never
          containers:
            - name: retrain
              image: registry.example.com/sparkdl:1 # the image from docs/clusters.md
              workingDir: /opt/sparkdl
              command: ["/bin/sh", "-c"]
              args:
                - >-
                  exec sparkdl retrain conf/retrain-flights.toml
                  --set registry.path=s3a://models/registry
                  --as-of $(date -d yesterday +%F)
              resources:
                requests: { cpu: "2", memory: 4Gi }
