{{- $members := include "coordd.members" . }}
{{- $trial := .Values.trial.enabled }}
{{- $address := printf "$(POD_NAME).%s:%d" (include "coordd.domain" .) (int .Values.ports.grpc) }}
{{- if lt (list (int .Values.ports.grpc) (int .Values.ports.https) (int .Values.ports.metrics) | uniq | len) 3 }}{{ fail "ports.grpc, ports.https and ports.metrics must differ" }}{{ end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote .Values.serviceAccount }}
  labels: { {{ include "coordd.memberLabels" . }} }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $members }}
  labels: { {{ include "coordd.memberLabels" . }} }
spec:
  replicas: {{ ternary 0 .Values.replicas .Values.maintenance.enabled }}
  serviceName: {{ .Release.Name }}-members
  # A member may need the others to become ready, so they must start together.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  {{- if $trial }}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  {{- end }}
  selector:
    matchLabels: { {{ include "coordd.memberLabels" . }} }
  template:
    metadata:
      labels: { {{ include "coordd.memberLabels" . }} }
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      serviceAccountName: {{ quote .Values.serviceAccount }}
      {{- include "coordd.pod" . | nindent 6 }}
      {{- include "coordd.placement" .Values | nindent 6 }}
      # A member with many clients takes up to 30 s to stop.
      terminationGracePeriodSeconds: 35
      # DoNotSchedule would exclude every node without a zone label.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { {{ include "coordd.memberLabels" . }} }
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { {{ include "coordd.memberLabels" . }} }
      containers:
        - name: coordd
          image: {{ include "coordd.image" . | quote }}
          args:
            - serve
            - --name=$(POD_NAME)
            - --site={{ .Values.site }}
            - --listen=[$(POD_IP)]:{{ .Values.ports.grpc }}
            - --advertise={{ $address }}
            - --metrics=[$(POD_IP)]:{{ .Values.ports.metrics }}
            # kubectl port-forward connects to the pod's loopback address.
            - --http=0.0.0.0:{{ .Values.ports.https }}
            # After scaling down and up, the volume belongs to a removed member.
            - --rejoin
            {{- if $trial }}
            - --insecure
            {{- else }}
            - --policy=/etc/coordd/policy/policy.yaml
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          # Settings in the environment also apply to commands under kubectl exec.
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: COORDD_ADDR, value: "{{ include "coordd.service" . }}:{{ .Values.ports.grpc }}"}
            - {name: COORDD_DATA_DIR, value: /var/lib/coordd/data}
            {{- if not $trial }}
            - {name: COORDD_CERT, value: /etc/coordd/tls/tls.crt}
            - {name: COORDD_KEY, value: /etc/coordd/tls/tls.key}
            - {name: COORDD_CA, value: /etc/coordd/tls/ca.crt}
            {{- with include "coordd.maxClients" . }}
            - {name: COORDD_MAX_CLIENTS, value: {{ quote . }}}
            {{- end }}
            {{- end }}
            {{- include "coordd.arbiterEnv" . | trim | nindent 12 }}
          ports:
            - {name: grpc, containerPort: {{ .Values.ports.grpc }}}
            - {name: https, containerPort: {{ .Values.ports.https }}}
            - {name: metrics, containerPort: {{ .Values.ports.metrics }}}
          # Only /healthz may restart a member: the other checks fail everywhere during a takeover.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          # Readiness only paces rolling updates and evictions. The Services ignore it.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          {{- include "coordd.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/coordd}
            {{- if not $trial }}
            - {name: tls, mountPath: /etc/coordd/tls, readOnly: true}
            # Members reload the policy. The kubelet would not update a subPath.
            - {name: policy, mountPath: /etc/coordd/policy, readOnly: true}
            {{- end }}
            {{- include "coordd.arbiterMounts" . | trim | nindent 12 }}
      volumes:
        {{- if not $trial }}
        - name: tls
          secret: {secretName: {{ .Release.Name }}-member-tls, defaultMode: 0440}
        - name: policy
          configMap: {name: {{ .Release.Name }}-policy}
        {{- end }}
        {{- include "coordd.arbiterVolumes" . | trim | nindent 8 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: { {{ include "coordd.memberLabels" . }} }
spec:
  maxUnavailable: 1
  # All members are unready during an outage of the arbiter, when evicting one would stop the cluster.
  # This policy then refuses every eviction. AlwaysAllow would permit them all.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: { {{ include "coordd.memberLabels" . }} }
