package kubejoin

import (
	"context"
	"errors"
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

// maxNamed is how many pods or namespaces a message names.
const maxNamed = 20

// ErrPodsUnknown is wrapped if the agents can be removed, but the pods that need them cannot be listed.
var ErrPodsUnknown = errors.New("cannot check whether any pods mount the Countersign CSI volume")

// Departure is what leaving would find in the cluster.
type Departure struct {
	// Installed says that a join has installed the agents, and Foreign that somebody else has.
	Installed, Foreign bool
	// Pods have the agents' volume, and are not the join's own.
	Pods     []string
	Warnings []string
	values   map[string]any
}

// PlanLeave reads the cluster, and tries the deletions without making them. Its error wraps ErrPrecondition if the
// context is another cluster's, and otherwise ErrUnavailable. old is the registration of that name, or nil.
func (c *Cluster) PlanLeave(ctx context.Context, old *adminv1.KubeCluster) (Departure, error) {
	found, err := c.inspect(ctx)
	if err == nil && old != nil {
		err = c.checkRegistered(old, found)
	}
	if errors.Is(err, ErrUnreachable) && old != nil && c.checkRegistered(old, found) != nil {
		err = fmt.Errorf("%w: %w", err, ErrWrongContext)
	}
	d := Departure{
		Installed: found.values != nil || (found.bound && !found.agents),
		Foreign:   found.agents && found.values == nil, values: found.values,
	}
	if err != nil || !d.Installed {
		return d, err
	}
	if enabled(d.values, "mesh") {
		if d.Warnings, err = c.warnOfStrictNamespaces(ctx); err != nil {
			return d, err
		}
	}
	all, _, err := c.kindsHere(ctx, d.values)
	if err == nil {
		_, err = c.ask(ctx, "delete", strings.Join(append(all, "namespaces"), ","), "--selector="+label+"="+c.Name,
			"--dry-run=server")
	}
	if err != nil {
		return d, err
	}
	if d.Pods, err = c.podsWithVolume(ctx, enabled(d.values, "spire")); err != nil {
		return d, fmt.Errorf("%w: %w", ErrPodsUnknown, err)
	}
	return d, nil
}

func (c *Cluster) warnOfStrictNamespaces(ctx context.Context) ([]string, error) {
	out, err := c.ask(ctx, "get", "namespaces", "--selector=countersign.io/mesh=strict",
		"--output=jsonpath={.items[*].metadata.name}")
	if names := strings.Fields(string(out)); len(names) > 0 {
		return []string{"without the webhook, new pods of the strict namespaces get no proxy and accept plaintext: " +
			nameSome(names)}, err
	}
	return nil, err
}

func nameSome(names []string) string {
	if len(names) > maxNamed {
		return fmt.Sprintf("%s, and %d more", strings.Join(names[:maxNamed], ", "), len(names)-maxNamed)
	}
	return strings.Join(names, ", ")
}

// DescribePods says why these pods are an obstacle.
func DescribePods(pods []string) string {
	return "pods mount the Countersign CSI volume, and cannot terminate without the agents (" + nameSome(pods) + ")"
}

// checkRegistered refuses a context that has neither the registration's address nor its CA. Its agents may have the
// name all the same, if another cluster has replaced it.
func (c *Cluster) checkRegistered(old *adminv1.KubeCluster, found installation) error {
	api := c.api
	if api.Server == old.ApiServer || len(old.CaPem) == 0 || len(api.CA)+len(found.rootCA) == 0 ||
		shareCA(api.CA, old.CaPem) || shareCA(found.rootCA, old.CaPem) {
		return nil
	}
	return fmt.Errorf("%w: Kubernetes cluster %s is registered at %s, but kubectl context %s has a different address "+
		"and CA. Check --kube-context. If it is the same cluster, delete the registration before you try again: "+
		"`countersign kube delete %[2]s`",
		identity.ErrPrecondition, c.Name, old.ApiServer, c.Context)
}

// kindsHere returns the chart's kinds that the cluster knows, and the names of its CustomResourceDefinitions.
func (c *Cluster) kindsHere(ctx context.Context, values map[string]any) (all []string, definitions string, _ error) {
	out, err := c.ask(ctx, "get", "customresourcedefinitions", "-oname")
	all, definitions = slices.Clone(kinds), string(out)
	for _, kind := range monitoringKinds {
		if strings.Contains(definitions, "/"+kind+"\n") {
			all = append(all, kind)
		}
	}
	// Where the chart has no quotas, the user needs no right to list them.
	hasQuotas, chosen := values["priorityQuota"].(bool)
	if !chosen {
		hasQuotas = strings.Contains(c.version, "gke") || strings.Contains(definitions, ".auto.gke.io\n")
	}
	if hasQuotas {
		all = append(all, "resourcequotas")
	}
	return all, definitions, err
}

// Uninstall deletes what joins have made, and says what else is left. Without force, the agents stay while a pod has
// their volume, because the kubelet could not finish deleting it. After any error, Uninstall can be repeated.
func (c *Cluster) Uninstall(ctx context.Context, d Departure, force bool) (left []string, _ error) {
	all, definitions, err := c.kindsHere(ctx, d.values)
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
	if !force {
		if err := c.checkNoVolumes(ctx, d); err != nil {
			return nil, err
		}
	}
	// The ConfigMaps go last: a repetition knows by them that something is left.
	rest := slices.DeleteFunc(all, func(kind string) bool { return kind == "configmaps" })
	if err := remove(rest, ours); err != nil {
		return nil, err
	}
	if err := remove([]string{"namespaces", "configmaps"}, ours, "--wait=false"); err != nil {
		return nil, err
	}
	namespace, err := c.awaitNamespace(ctx)
	if isTerminating(namespace) {
		left = append(left, describeTerminating(namespace))
	} else if namespace.Name != "" {
		left = append(left, "the namespace "+c.Namespace+", which existed before the join")
	}
	if strings.Contains(definitions, ".countersign.io\n") {
		left = append(left, "the CustomResourceDefinitions of countersign.io, which hold your resources")
	}
	return left, err
}

// podsWithVolume leaves out the pods of the chart, which Uninstall deletes before the agents.
func (c *Cluster) podsWithVolume(ctx context.Context, servesSPIRE bool) (pods []string, _ error) {
	out, err := c.ask(ctx, "get", "pods", "--all-namespaces",
		"--field-selector=status.phase!=Succeeded,status.phase!=Failed",
		`--output=jsonpath={range .items[*]}{.metadata.namespace}/{.metadata.name} `+
			`{.metadata.namespace}/{.spec.serviceAccountName} {.spec.volumes[*].csi.driver}{"\n"}{end}`)
	own := []string{c.Namespace + "/countersign-controller", c.Namespace + "/countersign-gateway"}
	for line := range strings.Lines(string(out)) {
		words := strings.Fields(line)
		if len(words) < 3 || slices.Contains(own, words[1]) {
			continue
		}
		forSPIRE := servesSPIRE && slices.Contains(words[2:], "csi.spiffe.io")
		if forSPIRE || slices.Contains(words[2:], "csi.countersign.io") {
			pods = append(pods, words[0])
		}
	}
	return pods, err
}

// checkNoVolumes finds the pods that were created since PlanLeave.
func (c *Cluster) checkNoVolumes(ctx context.Context, d Departure) error {
	pods, err := c.podsWithVolume(ctx, enabled(d.values, "spire"))
	if err != nil || len(pods) == 0 {
		return err
	}
	return fmt.Errorf("%w: the agents were not removed, because new pods have started to use them. These %s. Delete "+
		"those pods, and run the command again",
		identity.ErrPrecondition,
		DescribePods(pods))
}
