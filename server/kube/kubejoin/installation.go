package kubejoin

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/attestor/kube"
)

const (
	// defaultLife lets a cluster, or the members, be switched off for a holiday.
	defaultLife = 14 * 24 * time.Hour
	// shortestLife is the least that an API server grants.
	shortestLife, longestLife = 10 * time.Minute, 365 * 24 * time.Hour
)

// installation is what the chart says of itself in the ConfigMap countersign-joined. The members read it from the
// cluster, because Helm or a GitOps tool can change it without a join.
type installation struct {
	// described is false for a cluster that has no such ConfigMap. Only tokenLife is set then.
	described bool
	namespace string
	tokenLife time.Duration // that the members are to ask for
	agents    bool          // the chart installs them
	pin       string        // of the agents; empty: they have a bundle file
	servers   string        // of the agents
	mesh      bool
	webhook   bool      // pods of this cluster serve it
	changed   time.Time // by the API server's clock
}

// readInstallation takes the "namespace/serviceaccount" of the members' token.
func readInstallation(ctx context.Context, api kube.Joined, account string) (installation, error) {
	namespace, _, _ := strings.Cut(account, "/")
	in := installation{namespace: namespace, tokenLife: defaultLife}
	var m corev1.ConfigMap
	found, err := api.Get(ctx, in.path("/api/v1", "configmaps/countersign-joined"), &m)
	if !found {
		return in, err
	}
	seconds, err := strconv.ParseInt(m.Data["tokenSeconds"], 10, 32)
	if err == nil {
		in.tokenLife = min(max(time.Duration(seconds)*time.Second, shortestLife), longestLife)
	}
	in.described, in.agents = true, m.Data["agents"] == "true"
	in.pin, in.servers = m.Data["caPin"], fmt.Sprintf("%.200q", m.Data["servers"])
	in.mesh, in.webhook = m.Data["mesh"] == "true", m.Data["webhook"] == "true"
	in.changed = m.CreationTimestamp.Time
	for _, write := range m.ManagedFields {
		if write.Time != nil && write.Time.After(in.changed) {
			in.changed = write.Time.Time
		}
	}
	return in, nil
}

func (in *installation) path(group, object string) string {
	return group + "/namespaces/" + url.PathEscape(in.namespace) + "/" + object
}

// demand is how many agents a cluster needs. It is zero if that is not known.
type demand struct {
	nodes    int  // that should run one
	idle     bool // none should, and no pod runs: the cluster is scaled to zero
	unplaced bool // none should, although pods run
}

func (in *installation) readDemand(ctx context.Context, api kube.Joined) (demand, error) {
	var agents appsv1.DaemonSet
	_, err := api.Get(ctx, in.path("/apis/apps/v1", "daemonsets/countersign-agent"), &agents)
	if s := &agents.Status; err != nil || s.DesiredNumberScheduled > 0 || s.ObservedGeneration == 0 {
		return demand{nodes: int(s.DesiredNumberScheduled)}, err
	}
	// A wrong node selector also leaves no node for the agents. The members may not list nodes, but pods tell as much.
	var running metav1.PartialObjectMetadataList
	allowed, err := api.Get(ctx, "/api/v1/pods?limit=1&fieldSelector=status.phase%3DRunning", &running)
	runs := len(running.Items) > 0 || running.Continue != ""
	return demand{idle: allowed && !runs, unplaced: runs}, err
}

// readMesh reports whether the members may list the cluster's endpoints, and whether the webhook has a ready one.
func (in *installation) readMesh(ctx context.Context, api kube.Joined) (allowed, served bool, _ error) {
	var list discoveryv1.EndpointSliceList
	path := in.path("/apis/discovery.k8s.io/v1", "endpointslices") + "?labelSelector=" +
		url.QueryEscape(discoveryv1.LabelServiceName+"=countersign-webhook")
	allowed, err := api.Get(ctx, path, &list)
	isReady := func(e discoveryv1.Endpoint) bool { return e.Conditions.Ready == nil || *e.Conditions.Ready }
	for _, slice := range list.Items {
		served = served || slices.ContainsFunc(slice.Endpoints, isReady)
	}
	return allowed, served, err
}
