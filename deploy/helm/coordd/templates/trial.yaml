{{- if .Values.trial.enabled }}
{{- $name := printf "%s-postgres" .Release.Name }}
{{- $labels := printf "%s, app.kubernetes.io/component: postgres" (include "coordd.labels" .) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { {{ $labels }} }
spec:
  selector: { {{ $labels }} }
  ports: [{name: postgres, port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: { {{ $labels }} }
spec:
  serviceName: {{ $name }}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  selector:
    matchLabels: { {{ $labels }} }
  template:
    metadata:
      labels: { {{ $labels }} }
    spec:
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext: {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: postgres
          image: {{ quote .Values.trial.postgresImage }}
          command:
            - sh
            - -ec
            - |
              cd /data
              if [ ! -d db ]; then
                rm -rf new
                initdb --username coordd --auth trust --no-locale new
                echo 'host all all all trust' >>new/pg_hba.conf
                mv new db
              fi
              chmod 700 db # fsGroup opens it at each mount
              exec postgres -D db -h '*' -k ''
          readinessProbe:
            tcpSocket: {port: 5432}
            periodSeconds: 2
          resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {cpu: 1, memory: 512Mi}}
          {{- include "coordd.containerSecurity" . | nindent 10 }}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: { {{ $labels }} }
spec:
  podSelector:
    matchLabels: { {{ $labels }} }
  ingress:
    - from:
        - podSelector:
            matchLabels: { {{ include "coordd.labels" . }} }
{{- end }}
---
# This is not a hook, because helm install --wait runs those only when the members are ready. A Job
# cannot change, so each revision has its own. It does nothing to an initialized store.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-init-{{ .Release.Revision }}
  labels: { {{ include "coordd.labels" . }} }
spec:
  backoffLimit: 20
  template:
    metadata:
      labels: { {{ include "coordd.labels" . }}, app.kubernetes.io/component: init }
    spec:
      restartPolicy: OnFailure
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- include "coordd.pod" . | nindent 6 }}
      containers:
        - name: init
          image: {{ include "coordd.image" . | quote }}
          args: [arbiter, init]
          env:
            - {name: COORDD_ARBITER, value: {{ include "coordd.trialStore" . | quote }}}
          {{- include "coordd.commandResources" . | nindent 10 }}
          {{- include "coordd.containerSecurity" . | nindent 10 }}
{{- end }}
