# An application for the release "gimmal": docs/how-to/kubernetes.md.
# It takes tasks.py from a ConfigMap. Yours would have its code in its image.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
  labels: {gimmal-client: gimmal} # the guide restarts the clients of a release by this label
spec:
  selector:
    matchLabels: {app: worker}
  template:
    metadata:
      labels: {app: worker}
    spec:
      terminationGracePeriodSeconds: 30 # running jobs get 25 s
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: gimmal
          command: [gimmal, worker, "tasks:app", --processes=1]
          workingDir: /app
          env:
            - {name: GIMMAL_URL, value: "gimmal:7700"}
            - name: GIMMAL_KEY
              valueFrom:
                secretKeyRef: {name: gimmal-client-app, key: client.key}
          resources:
            requests: {cpu: 100m}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: code, mountPath: /app}
      volumes:
        - name: code
          configMap: {name: tasks}
