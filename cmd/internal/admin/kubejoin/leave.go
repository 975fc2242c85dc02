package kubejoin

import (
	"context"
	"fmt"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// kinds are those that the chart has without members. monitoringKinds exist only with the Prometheus operator.
var (
	kinds = []string{
		"mutatingwebhookconfigurations", "deployments.apps", "daemonsets.apps", "services", "configmaps",
		"serviceaccounts", "rolebindings", "roles", "clusterrolebindings", "clusterroles", "csidrivers",
		"networkpolicies.networking.k8s.io", "poddisruptionbudgets", "validatingadmissionpolicybindings",
		"validatingadmissionpolicies",
	}
	monitoringKinds = []string{
		"podmonitors.monitoring.coreos.com", "servicemonitors.monitoring.coreos.com",
		"prometheusrules.monitoring.coreos.com",
	}
)

// Departure is what leaving would find in the cluster.
type Departure struct {
	// Installed says that a join has installed the agents, and Foreign that somebody else has.
	Installed, Foreign bool
	values             map[string]any
}

// PlanLeave reads the cluster. Its error wraps ErrPrecondition if the context is another cluster's, and otherwise
// ErrUnavailable. old is the registration of that name, or nil.
func (c *Cluster) PlanLeave(ctx context.Context, old *adminv1.KubeCluster) (Departure, error) {
	found, err := c.inspect(ctx)
	if err == nil && old != nil {
		err = c.checkRegistered(ctx, old, found)
	}
	return Departure{
		Installed: found.values != nil || found.bound && !found.agents,
		Foreign:   found.agents && found.values == nil, values: found.values,
	}, err
}

// checkRegistered refuses a context that has neither the registration's address nor its CA. Its agents may have the
// name all the same, if another cluster has replaced it.
func (c *Cluster) checkRegistered(ctx context.Context, old *adminv1.KubeCluster, found installation) error {
	api, err := c.endpoint(ctx)
	if err != nil || api.Server == old.ApiServer || len(old.CaPem) == 0 || len(api.CA)+len(found.rootCA) == 0 ||
		shareCA(api.CA, old.CaPem) || shareCA(found.rootCA, old.CaPem) {
		return err
	}
	return fmt.Errorf("%w: kube cluster %s is at %s, and the context %s has another address and another CA: "+
		"check --kube-context. If it is that cluster, run countersign kube delete %[2]s, and then this command",
		identity.ErrPrecondition, c.Name, old.ApiServer, c.Context)
}

// kindsHere returns the chart's kinds that the cluster knows, and the names of its CustomResourceDefinitions.
func (c *Cluster) kindsHere(ctx context.Context) (all []string, definitions string, _ error) {
	out, err := c.run(ctx, nil, "get", "customresourcedefinitions", "-oname", readTimeout)
	all, definitions = slices.Clone(kinds), string(out)
	for _, kind := range monitoringKinds {
		if strings.Contains(definitions, "/"+kind+"\n") {
			all = append(all, kind)
		}
	}
	return all, definitions, err
}

// Uninstall deletes what joins have made, and says what else is left. The agents stay while a pod has their volume,
// because the kubelet could not finish deleting it. That is an error, after which Uninstall can be repeated.
func (c *Cluster) Uninstall(ctx context.Context, d Departure) (left []string, _ error) {
	all, definitions, err := c.kindsHere(ctx)
	if err != nil {
		return nil, err
	}
	ours := label + "=" + c.Name
	remove := func(kinds []string, selector string, more ...string) error {
		_, err := c.run(ctx, nil, append([]string{
			"delete", strings.Join(kinds, ","), "--selector=" + selector, "--ignore-not-found", "--timeout=3m",
		}, more...)...)
		return err
	}
	// The webhook goes before the pods that serve it, and those before the agents, whose volumes they have.
	if err := remove(kinds[:1], ours); err != nil {
		return nil, err
	}
	if err := remove(kinds[1:2], ours, "--cascade=foreground"); err != nil {
		return nil, err
	}
	if err := remove(all, ours+",app.kubernetes.io/name!="+agents); err != nil {
		return nil, err
	}
	if err := c.checkNoVolumes(ctx, d); err != nil {
		return nil, err
	}
	// The ConfigMaps go last: a repetition knows by them that something is left.
	rest := slices.DeleteFunc(all, func(kind string) bool { return kind == "configmaps" })
	if err := remove(rest, ours); err != nil {
		return nil, err
	}
	if err := remove([]string{"namespaces", "configmaps"}, ours); err != nil {
		return nil, err
	}
	namespace, err := c.run(ctx, nil, "get", "namespace", c.Namespace, "--ignore-not-found", "-oname", readTimeout)
	if len(namespace) > 0 {
		left = append(left, "the namespace "+c.Namespace+", which was there before")
	}
	if strings.Contains(definitions, ".countersign.io\n") {
		left = append(left, "the CustomResourceDefinitions of countersign.io, which hold your resources")
	}
	return left, err
}

func (c *Cluster) checkNoVolumes(ctx context.Context, d Departure) error {
	out, err := c.run(ctx, nil, "get", "pods", "--all-namespaces",
		"--field-selector=status.phase!=Succeeded,status.phase!=Failed",
		`--output=jsonpath={range .items[*]}{.metadata.namespace}/{.metadata.name} `+
			`{.spec.volumes[*].csi.driver}{"\n"}{end}`)
	if err != nil {
		return err
	}
	var pods []string
	for line := range strings.Lines(string(out)) {
		words := strings.Fields(line)
		if slices.Contains(words, "csi.countersign.io") ||
			enabled(d.values, "spire") && slices.Contains(words, "csi.spiffe.io") {
			pods = append(pods, words[0])
		}
	}
	if len(pods) == 0 {
		return nil
	}
	return fmt.Errorf("%w: its agents are left, because %d pods have their volume and could not end without them "+
		"(%s): delete those pods, and run this command again", identity.ErrPrecondition, len(pods),
		strings.Join(pods[:min(len(pods), 5)], ", "))
}
