package member

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/member/internal/intentionstatus"
)

const (
	// intentionsWait keeps a silent API server from holding up a check.
	intentionsWait = 3 * time.Second
	// maxUnapplied is how many resources get a notice of their own, in all clusters together.
	maxUnapplied = 10
)

var errNoKubeconfig = errors.New("the members have no kubeconfig for it")

// unappliedReader returns what intentionstatus.List does for one cluster.
type unappliedReader func(context.Context, *identity.KubeCluster) ([]intentionstatus.Unapplied, int, error)

func (m *member) examineIntentionResources(ctx context.Context, x *checks.Report) {
	if m.c.Kubernetes.Resources || hasController(m.store.AllAdminEntries(), m.managers) {
		examineUnapplied(ctx, x, clustersToAsk(&m.c.Kubernetes, m.store.KubeClusters()), m.readUnapplied)
	}
}

// clustersToAsk leaves out the cluster of members that the chart has installed without resources. No controller runs
// there, and the members may not list resources. The check resources-off reports the records that are left from them.
func clustersToAsk(home *config.Kubernetes, all []identity.KubeCluster) []identity.KubeCluster {
	if !home.Forms() || home.Resources {
		return all
	}
	return slices.DeleteFunc(slices.Clone(all), func(k identity.KubeCluster) bool { return k.Name == home.Cluster })
}

// hasController reports whether a separate controller seems to follow resources. Without one, nothing is rejected.
func hasController(admins []*identity.Entry, managers iter.Seq[string]) bool {
	for _, e := range admins {
		if slices.Contains(e.Selectors, "k8s:sa:countersign-controller") {
			return true
		}
	}
	for manager := range managers {
		if strings.HasPrefix(manager, "intention/") {
			return true
		}
	}
	return false
}

func (m *member) readUnapplied(ctx context.Context,
	k *identity.KubeCluster) ([]intentionstatus.Unapplied, int, error) {
	if k.Kubeconfig == "" || k.Joined() { // the account of a join may not read resources
		return nil, 0, errNoKubeconfig
	}
	if err := m.pods.CheckNotMoved(ctx, k.Name); err != nil {
		return nil, 0, err
	}

	cfg, err := kube.RESTConfig(k.Kubeconfig)
	if err != nil {
		return nil, 0, err
	}
	return intentionstatus.List(ctx, cfg, maxUnapplied)
}

// examineUnapplied reports the Intention resources that are rejected or on hold, and the clusters that it cannot ask.
func examineUnapplied(ctx context.Context, x *checks.Report, clusters []identity.KubeCluster, read unappliedReader) {
	ctx, cancel := context.WithTimeout(ctx, intentionsWait)
	defer cancel()
	answers := make([]struct {
		first []intentionstatus.Unapplied
		total int
		err   error
	}, len(clusters))
	var wg sync.WaitGroup
	for i := range clusters {
		a := &answers[i]
		wg.Go(func() { a.first, a.total, a.err = read(ctx, &clusters[i]) })
	}
	wg.Wait()

	var unseen, further []string
	room := maxUnapplied
	for i, a := range answers {
		name := clusters[i].Name
		switch {
		case errors.Is(a.err, errNoKubeconfig):
			unseen = append(unseen, name)
		case a.err != nil:
			unseen = append(unseen, fmt.Sprintf("%s (%.200s)", name, checks.Reason(a.err)))
		}

		shown := a.first[:min(len(a.first), room)]
		room -= len(shown)
		for _, u := range shown {
			x.Put(unappliedFinding(name, u))
		}
		if more := a.total - len(shown); more > 0 {
			further = append(further, fmt.Sprintf("%d in %s", more, name))
		}
	}

	const lookThere = "to see the status of the resources, run this in each of those clusters: " +
		"`kubectl get intentions -A`"
	if len(further) > 0 {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Cluster(),
			Problem:  "further Intention resources are rejected or on hold: " + strings.Join(further, ", "),
			Remedy:   lookThere,
		})
	}
	if len(unseen) > 0 {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Cluster(),
			Problem: fmt.Sprintf("this check cannot see whether Intention resources are rejected or on hold in %s: %s",
				prose.Count(len(unseen), "Kubernetes cluster", "Kubernetes clusters"), strings.Join(unseen, ", ")),
			Remedy: lookThere,
		})
	}
}

func unappliedFinding(cluster string, u intentionstatus.Unapplied) finding.Finding {
	remedy := "correct or delete the resource, or the deny that its status names"
	if u.Deny {
		remedy = "correct or delete the resource, because a rejected deny holds back new allows for its destination"
	}
	return finding.Finding{
		Severity: checks.Notice,
		Subject:  place.KubeCluster(cluster),
		Problem:  fmt.Sprintf("the Intention resource %.320q is rejected or on hold: %.500q", u.Name, u.Why),
		Remedy:   remedy,
	}
}
