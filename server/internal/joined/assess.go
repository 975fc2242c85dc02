package joined

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/errcode"
	"countersign.io/countersign/internal/mesh/meshoff"
	"countersign.io/countersign/internal/retry"
	"countersign.io/countersign/server/checkup"
)

const (
	// assessTimeout is how long an operator's question waits for an API server.
	assessTimeout = 3 * time.Second
	// reconnectTime is how long all agents of a cluster may be away before that is an error: members restart.
	reconnectTime = time.Minute
	// refusalPause comes before a refused question is repeated: an API server may refuse a good token for a moment.
	refusalPause = time.Second
)

// Finding is something that is wrong with a joined cluster.
type Finding struct {
	Severity   string // of package checkup
	What, Todo string
	Blocks     bool // new pods get no identity, or cannot start
}

// Agents is what the members know of one cluster's agents.
type Agents struct {
	Connected int
	// LastSeen is the latest time at which one may have been connected. It is zero if none was admitted.
	LastSeen time.Time
	// Partial says that a member did not answer, so more may be connected.
	Partial bool
}

// Facts are what Assess needs of the other services.
type Facts struct {
	Agents map[string]Agents // by cluster
	// Sidecars asks the members for the clusters of which they serve a pod without an agent.
	Sidecars func() []string
	// Pin is that of the active root, and Accepts reports whether an agent with another can still verify the members.
	Pin     string
	Accepts func(pin string) bool
}

// Assess returns the findings of each joined cluster, by its name. It asks their API servers.
func (s *Service) Assess(ctx context.Context, facts Facts) map[string][]Finding {
	ctx, cancel := context.WithTimeout(ctx, assessTimeout)
	defer cancel()
	var mu sync.Mutex
	var wg sync.WaitGroup
	all := map[string][]Finding{}
	for _, k := range s.cfg.State.KubeClusters() {
		if !k.Joined() {
			continue
		}
		wg.Go(func() {
			again := "run countersign kube join " + k.Name + " again"
			a := assessment{k: &k, facts: &facts, now: s.cfg.Now(), again: again}
			a.run(ctx, s)
			mu.Lock()
			defer mu.Unlock()
			all[k.Name] = a.findings
		})
	}
	wg.Wait()
	return all
}

// assessment collects the findings of one cluster.
type assessment struct {
	k        *identity.KubeCluster
	facts    *Facts
	now      time.Time
	again    string // the usual cure
	findings []Finding
}

func (a *assessment) usesSidecars() bool { return slices.Contains(a.facts.Sidecars(), a.k.Name) }

func (a *assessment) add(severity, what, todo string) {
	a.findings = append(a.findings, Finding{Severity: severity, What: what, Todo: todo})
}

func (a *assessment) block(severity, what, todo string) {
	a.findings = append(a.findings, Finding{Severity: severity, What: what, Todo: todo, Blocks: true})
}

// blind is what follows from a lapse.
const blind = ", so its mesh fails for new pods and addresses, the members see no labels and no ends of its pods, " +
	"and they will refuse all of them once its keys change"

func (a *assessment) run(ctx context.Context, s *Service) {
	c := &a.k.Credential
	end := c.ExpiresAt.Format(time.RFC3339)
	switch {
	case len(c.SealedToken) == 0:
		a.block(checkup.Error, "the members have no token for its API server, so its pods get no identities",
			"run countersign kube join "+a.k.Name)
		return
	case !a.now.Before(c.ExpiresAt):
		a.block(checkup.Error, "the members' token for its API server expired at "+end+blind, a.again)
		return
	}
	in, need, err := a.askCluster(ctx, s)
	if errors.Is(err, errcode.ErrJoinLapsed) && retry.Sleep(ctx, refusalPause) {
		a.findings = nil
		in, need, err = a.askCluster(ctx, s)
	}
	switch {
	case errors.Is(err, errcode.ErrJoinLapsed):
		a.block(checkup.Error, "its API server refuses the members' token"+blind, a.again)
		return
	case err != nil:
		a.add(checkup.Warning, "its pin and its mesh were not checked: "+checkup.Reason(err),
			"nothing if the cluster is switched off and comes back before "+end+"; otherwise fix that cause")
	}
	if a.now.Sub(c.IssuedAt) >= overdueAfter(c) {
		a.add(checkup.Warning, "the leader cannot renew the members' token for its API server, which expires at "+end,
			"the leader's log says why; if the account or its rights are gone, "+a.again)
	}
	if in.agents || !in.described {
		a.judgeAgents(&in, need)
	}
}

// askCluster adds the findings that need the API server.
func (a *assessment) askCluster(ctx context.Context, s *Service) (in installation, need demand, _ error) {
	token, err := s.cfg.Open(a.k.Credential.SealedToken, a.k.TokenAD(s.cfg.TrustDomain))
	if err != nil {
		return in, need, fmt.Errorf("opening the token: %w", err)
	}
	defer clear(token)
	api := kube.Joined{Cluster: a.k, Token: token}
	if in, err = readInstallation(ctx, api, a.k.Credential.Account); err != nil {
		return in, need, err
	}
	if !in.described {
		a.add(checkup.Notice, "the members cannot read its ConfigMap countersign-joined, as after a join by 0.4.0, so "+
			"they check neither its pin nor its mesh, and may not notice deleted service accounts",
			a.again+", or upgrade the chart there")
		return in, need, nil
	}
	if !in.changed.After(a.k.Credential.IssuedAt) { // otherwise the members may have asked for another lifetime
		a.judgeLife(in.tokenLife)
	}
	a.judgePin(in.pin)
	if need, err = in.readDemand(ctx, api); err != nil {
		return in, need, err
	}
	if !in.mesh {
		return in, need, a.judgeMeshLabels(ctx, api)
	}
	return in, need, a.judgeMesh(ctx, api, &in, need)
}

func (a *assessment) judgeLife(wanted time.Duration) {
	const skew = 5 * time.Minute // the expiry is by the API server's clock
	if life := lifeOf(&a.k.Credential); life < wanted-skew {
		a.add(checkup.Notice, fmt.Sprintf("its API server has shortened the members' token from %s to %s, so it "+
			"must be joined again after a longer outage", inWords(wanted), inWords(life)),
			"raise the API server's --service-account-max-token-expiration; where you cannot, as on EKS, accept the "+
				"limit with countersign kube join "+a.k.Name+" --token-ttl "+inWords(life))
	}
}

// inWords rounds a lifetime, and writes it as --token-ttl takes it.
func inWords(d time.Duration) string {
	if d < 2*time.Hour {
		return fmt.Sprintf("%.0fm", d.Minutes())
	}
	return fmt.Sprintf("%.0fh", d.Hours())
}

func (a *assessment) judgePin(pin string) {
	todo := a.again + "; if Helm or a GitOps tool installs its agents, set agent.caPin to " + a.facts.Pin
	switch {
	case pin == "", a.facts.Pin == "", pin == a.facts.Pin:
	case a.facts.Accepts(pin):
		a.add(checkup.Notice, "its agents pin an earlier root, and a pin survives only three rotations", todo)
	default:
		a.block(checkup.Error, "its agents' pin does not fit the members' root, so an agent on a new node refuses them",
			todo)
	}
}

func (a *assessment) judgeMesh(ctx context.Context, api kube.Joined, in *installation, need demand) error {
	allowed, served, err := in.readMesh(ctx, api)
	switch {
	case err != nil:
		return err
	case !allowed:
		a.block(checkup.Error, "the members may not list its endpoints, so its mesh fails", a.again)
	case in.webhook && !served && !need.idle:
		a.block(checkup.Error, "no pod serves its mesh's webhook, so no pod can be created in the mesh's namespaces",
			"see kubectl -n "+in.namespace+" get pods there; the controller needs an agent, and an entry with an "+
				"admin role (docs/kubernetes/clusters.md)")
	}
	return nil
}

func (a *assessment) judgeMeshLabels(ctx context.Context, api kube.Joined) error {
	var labelled metav1.PartialObjectMetadataList
	_, err := api.Get(ctx, "/api/v1/namespaces?"+meshoff.Query, &labelled)
	if what := meshoff.Describe(&labelled); what != "" {
		a.add(checkup.Warning, what, meshoff.Cure)
	}
	return err
}

func (a *assessment) judgeAgents(in *installation, need demand) {
	agents := a.facts.Agents[a.k.Name]
	todo := "see kubectl -n " + in.namespace + " logs daemonset/countersign-agent there"
	if in.described {
		todo += "; its nodes must reach the members at " + in.servers + " (--server of countersign kube join NAME)"
	}
	switch {
	case agents.Connected > 0 && agents.Connected >= need.nodes:
	case agents.Partial && agents.Connected > 0: // another check reports the member
	case agents.Partial:
		a.add(checkup.Notice, "no agent of it is connected to the members that answered", todo)
	case agents.Connected > 0:
		a.add(checkup.Notice,
			fmt.Sprintf("only %d of its %d nodes have a connected agent", agents.Connected, need.nodes),
			"nothing while nodes start or agents are replaced; otherwise "+todo)
	case agents.LastSeen.IsZero() && !in.described && a.usesSidecars(): // it may be installed without agents
		a.add(checkup.Notice, "no agent of it has connected", "nothing if its pods use sidecars; otherwise "+todo)
	case agents.LastSeen.IsZero() && need.unplaced && a.usesSidecars():
		a.add(checkup.Notice, "none of its nodes is to run an agent, so its pods need sidecars",
			"nothing if that is meant, as on Fargate; otherwise check the values agent.nodeSelector and agent.affinity")
	case agents.LastSeen.IsZero():
		a.block(checkup.Error, "no agent of it has connected", todo)
	case need.idle:
		a.block(checkup.Notice, "it runs no pod, and has no node for an agent", "nothing if it is scaled to zero")
	case a.now.Sub(agents.LastSeen) < reconnectTime:
		a.block(checkup.Notice, "no agent of it is connected at the moment", "if that lasts, "+todo)
	default:
		a.block(checkup.Error,
			"no agent of it is connected, at least since "+agents.LastSeen.UTC().Format(time.RFC3339), todo)
	}
}
