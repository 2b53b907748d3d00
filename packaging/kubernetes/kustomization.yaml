# See docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: discovery
resources:
  - config.yaml
  - servers.yaml
  - clients.yaml
images:
  # Enter the name and the tag of the image in your registry.
  - name: discovery
    newName: your-registry.example/discovery
    newTag: your-version
