# Starling on Kubernetes: every pod is a node, the headless service is the seed, one secret is the cluster key.
#   starling keys new cluster.key
#   kubectl create secret generic starling-key --from-file=cluster.key
#   kubectl apply -f kubernetes.yaml
# Set `image` to an image that contains /usr/local/bin/starling and /models/model.gguf.
# After a key rotation, copy a pod's /data/cluster.key into the secret so that new pods start with the current key.
apiVersion: v1
kind: Service
metadata:
  name: starling-nodes
spec:
  clusterIP: None
  # Nodes must discover each other before they become ready.
  publishNotReadyAddresses: true
  selector: {app: starling}
  ports:
    - {name: gossip, port: 7400, protocol: UDP}
    - {name: links, port: 7400, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: starling
spec:
  selector: {app: starling}
  ports:
    - {name: http, port: 80, targetPort: 8000}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: starling
spec:
  serviceName: starling-nodes
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: starling}
  template:
    metadata:
      labels: {app: starling}
    spec:
      # Longer than drain-timeout-secs, so that requests in flight can finish.
      terminationGracePeriodSeconds: 60
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      # Keeps injected variables such as STARLING_SERVICE_HOST apart from the STARLING_* settings.
      enableServiceLinks: false
      initContainers:
        # Starling requires a key file with mode 600, but a mounted secret is owned by root.
        - name: key
          image: starling:0.1.0
          # Copy only once: key rotation updates the copy, and a restart must not revert it.
          command: [sh, -c, "test -e /data/cluster.key || install -m 600 /secret/cluster.key /data/cluster.key"]
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: data, mountPath: /data}
      containers:
        - name: starling
          image: starling:0.1.0
          command: [starling, join, "starling-nodes:7400", --role, all, --http, "0.0.0.0:8000"]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: STARLING_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: STARLING_BIND, value: "$(POD_IP):7400"}
            - {name: STARLING_KEY_FILE, value: /data/cluster.key}
            - {name: STARLING_DATA_DIR, value: /data}
            - {name: STARLING_MODEL, value: /models/model.gguf}
            - {name: STARLING_LOG, value: json}
          ports:
            - {name: http, containerPort: 8000}
            - {name: gossip, containerPort: 7400, protocol: UDP}
            - {name: links, containerPort: 7400, protocol: TCP}
          readinessProbe: {httpGet: {path: /health, port: http}, periodSeconds: 2}
          livenessProbe: {httpGet: {path: /live, port: http}, periodSeconds: 10}
          resources:
            requests: {cpu: "2", memory: 2Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - {name: secret, secret: {secretName: starling-key, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
