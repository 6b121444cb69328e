# docs/guides/deploy.md has the steps, and the Secrets that these pods need.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: epochfence
resources:
  - topics.yaml
  - processor.yaml
  - backup.yaml
  - publisher.yaml
# No image is published. Build the Dockerfile, push it, and name it here.
images:
  - name: epochfence
    newName: registry.example/epochfence
    newTag: "1"
# The generated name has a hash, so a change of the settings restarts the pods.
configMapGenerator:
  - name: epochfence
    files: [epochfence.toml]
