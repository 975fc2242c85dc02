package kubejoin

import (
	"context"
	"errors"
	"strings"

	"sigs.k8s.io/yaml"
)

// Dependents is what would hang, or be cut off, if Countersign were uninstalled from the cluster now.
type Dependents struct {
	Namespaces []string // of the mesh
	Pods       []string // with a volume of the agents, as NAMESPACE/NAME
	Resources  []string // whose finalizers need Countersign, as KIND/NAME or NAMESPACE/KIND/NAME
	Kinds      []string // of those resources, for kubectl
}

// FindDependents changes nothing.
func (c *Cluster) FindDependents(ctx context.Context) (d Dependents, _ error) {
	if err := c.LogIn(ctx); err != nil {
		return d, err
	}
	out, err := c.ask(ctx, "get", "namespaces", "--selector=countersign.io/mesh",
		"--output=jsonpath={.items[*].metadata.name}")
	if err != nil {
		return d, err
	}
	d.Namespaces = strings.Fields(string(out))

	// Volumes of csi.spiffe.io count only if our agents serve them.
	var agent struct{ CSI struct{ Spire bool } }
	out, err = c.ask(ctx, "get", "configmap", agents, "--ignore-not-found", `--output=jsonpath={.data.agent\.yaml}`)
	if err = errors.Join(err, yaml.Unmarshal(out, &agent)); err != nil {
		return d, err
	}
	if d.Pods, err = c.podsWithVolume(ctx, agent.CSI.Spire); err != nil {
		return d, err
	}

	out, err = c.ask(ctx, "get", "customresourcedefinitions", "--output=jsonpath={.items[*].metadata.name}")
	if err != nil {
		return d, err
	}
	for kind := range strings.FieldsSeq(string(out)) {
		if !strings.HasSuffix(kind, ".countersign.io") {
			continue
		}
		found, err := c.ask(ctx, "get", kind, "--all-namespaces",
			`--output=jsonpath={range .items[*]}{.metadata.namespace}/{.kind}/{.metadata.name} {end}`)
		if err != nil {
			return d, err
		}
		names := strings.Fields(string(found))
		for _, name := range names {
			d.Resources = append(d.Resources, strings.TrimPrefix(name, "/"))
		}
		if len(names) > 0 {
			d.Kinds = append(d.Kinds, kind)
		}
	}
	return d, nil
}
