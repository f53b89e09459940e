apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDNS: ["@NODE_IP@"]
clusterDomain: cluster.local
resolvConf: /dev/null

# The kubelet's port is reachable only inside the cluster.
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}

# Take the machine as it is.
protectKernelDefaults: true
failSwapOn: false
oomScoreAdj: @OOM_SCORE@
maxOpenFiles: @OPEN_FILES@
volumePluginDir: /run/volume-plugins

# A full disk must not cost the images, because there is no registry.
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
