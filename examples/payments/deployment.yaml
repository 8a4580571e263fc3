apiVersion: apps/v1
kind: Deployment
metadata:
  name: payments
spec:
  replicas: 3
  selector:
    matchLabels: {app: payments}
  template:
    metadata:
      labels: {app: payments}
    spec:
      # 5 s for preStop, 15 s for open requests, and 20 s for the member to leave.
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: payments
          image: registry.example.com/payments:1
          env:
            - {name: COORDD_CONFIG, value: /etc/payments/coordd.yaml}
          envFrom:
            - configMapRef: {name: payments}
          volumeMounts:
            - {name: coordd, mountPath: /etc/payments, readOnly: true}
          readinessProbe:
            httpGet: {path: /coordd/readyz, port: 8080}
            periodSeconds: 2
          lifecycle:
            preStop:
              sleep: {seconds: 5} # until the Service sends no more requests
          resources:
            requests: {cpu: 200m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      volumes:
        - name: coordd
          secret: {secretName: payments-coordd, defaultMode: 0440}
---
# Members find each other through the arbiter. Only other programs use this Service.
apiVersion: v1
kind: Service
metadata:
  name: payments
spec:
  selector: {app: payments}
  ports:
    - {name: http, port: 8080}
    - {name: coordd, port: 7420}
    - {name: coordd-https, port: 7421}
