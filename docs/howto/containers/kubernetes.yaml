apiVersion: v1
kind: Service
metadata:
  name: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # a node is ready only after it has reached the others
  selector: {app: mysite}
---
apiVersion: v1
kind: Service
metadata:
  name: mysite  # for your Ingress
spec:
  selector: {app: mysite}
  ports: [{port: 80, targetPort: 8000}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mysite
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: mysite}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: web
spec:
  serviceName: nodes
  replicas: 3
  podManagementPolicy: Parallel  # a new cluster needs all nodes before any is ready
  selector:
    matchLabels: {app: mysite}
  template:
    metadata:
      labels: {app: mysite}
    spec:
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: mysite}
      containers:
        - name: web
          image: registry.example.com/mysite:1
          securityContext: {privileged: true}  # for /dev/fuse and the mount
          envFrom:
            - secretRef: {name: mysite}  # SECRET_KEY and LITEFS_SECRET
          env:
            - name: NODE
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          readinessProbe:
            httpGet: {path: /litefs/readiness, port: 8000}
            periodSeconds: 1
            timeoutSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /var/lib/litefs}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
