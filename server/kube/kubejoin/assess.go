package kubejoin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/mesh/meshoff"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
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
	finding.Finding
	Blocks bool // new pods get no identity, or cannot start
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
}

// Assess returns the findings of each joined cluster, by its name. It asks their API servers.
func (s *Service) Assess(ctx context.Context, facts Facts) map[string][]Finding {
	ctx, cancel := context.WithTimeout(ctx, assessTimeout)
	defer cancel()
	var mu sync.Mutex
	var wg sync.WaitGroup
	all := map[string][]Finding{}
	var meshes []string
	for _, k := range s.cfg.State.KubeClusters() {
		if !k.Joined() {
			continue
		}
		wg.Go(func() {
			again := "join the cluster again: `countersign kube join " + shellword.Quote(k.Name) + "`"
			a := assessment{k: &k, facts: &facts, now: s.cfg.Now(), again: again}
			a.run(ctx, s)
			a.reportPin(s.roots(), s.lastPin(k.Name))
			mu.Lock()
			defer mu.Unlock()
			all[k.Name] = a.findings
			if a.hasMesh {
				meshes = append(meshes, k.Name)
			}
		})
	}
	wg.Wait()
	s.meshes.Store(&meshes)
	return all
}

// assessment collects the findings of one cluster.
type assessment struct {
	k        *identity.KubeCluster
	facts    *Facts
	now      time.Time
	again    string // the usual cure
	findings []Finding
	hasMesh  bool // and the members may watch it
}

func (a *assessment) usesSidecars() bool { return slices.Contains(a.facts.Sidecars(), a.k.Name) }

func (a *assessment) subject() place.Place { return place.KubeCluster(a.k.Name) }

func (a *assessment) add(f finding.Finding) { a.findings = append(a.findings, Finding{Finding: f}) }

func (a *assessment) block(f finding.Finding) {
	a.findings = append(a.findings, Finding{Finding: f, Blocks: true})
}

// onlyRegister follows a cure that is to give the members a new token.
const onlyRegister = ". For agents that Helm or a GitOps tool installs, add --register-only"

// blind is what follows from a lapse.
const blind = ". The mesh fails for new pods and addresses, and the members cannot see pod labels or deleted pods. " +
	"All of the cluster's pods will be rejected once its signing keys change"

func (a *assessment) run(ctx context.Context, s *Service) {
	c := &a.k.Credential
	end := c.ExpiresAt.Format(time.RFC3339)
	access := a.subject().String() // the cause of findings about the members' access to the API server
	switch {
	case len(c.SealedToken) == 0:
		a.block(finding.Finding{
			Severity: checks.Error,
			Subject:  a.subject(),
			Problem:  "the members have no token for the cluster's API server, so its pods get no identities",
			Remedy:   "run: `countersign kube join " + shellword.Quote(a.k.Name) + "`" + onlyRegister,
			Cause:    finding.OriginOf(access),
		})
		return
	case !a.now.Before(c.ExpiresAt):
		a.block(finding.Finding{
			Severity: checks.Error,
			Subject:  a.subject(),
			Problem:  "the members' token for the cluster's API server expired at " + end + blind,
			Remedy:   a.again + onlyRegister,
			Cause:    finding.OriginOf(access),
		})
		return
	}
	in, need, err := a.askCluster(ctx, s)
	if errors.Is(err, errcode.ErrJoinLapsed) && retry.Sleep(ctx, refusalPause) {
		a.findings = nil
		in, need, err = a.askCluster(ctx, s)
	}
	switch {
	case errors.Is(err, errcode.ErrJoinLapsed):
		a.block(finding.Finding{
			Severity: checks.Error,
			Subject:  a.subject(),
			Problem:  "the cluster's API server rejects the members' token" + blind,
			Remedy:   a.again + onlyRegister,
			Cause:    finding.OriginOf(access),
		})
		return
	case err != nil:
		a.add(finding.Finding{
			Severity: checks.Warning,
			Subject:  a.subject(),
			Problem:  "cannot check the cluster's CA pin and mesh: " + checks.Reason(err),
			Remedy:   "fix the cause. No action is needed if the cluster is switched off and comes back before " + end,
			Cause:    finding.EffectOf(access),
		})
	}
	if a.now.Sub(c.IssuedAt) >= overdueAfter(c) {
		var link finding.Cause
		if err != nil {
			link = finding.EffectOf(access)
		}
		a.add(finding.Finding{
			Severity: checks.Warning,
			Subject:  a.subject(),
			Problem: "the leader cannot renew the members' token for the cluster's API server. " +
				"The token expires at " + end,
			Remedy: "see the leader's log for the reason. " +
				"If the service account or its permissions were removed, " + a.again,
			Cause: link,
		})
	}
	if in.agents || !in.described {
		a.judgeAgents(&in, need)
	}
}

// askCluster adds the findings that need the API server.
func (a *assessment) askCluster(ctx context.Context, s *Service) (in installation, need demand, _ error) {
	token, err := s.cfg.Open(a.k.Credential.SealedToken, a.k.TokenAD(s.cfg.TrustDomain))
	if err != nil {
		return in, need, fmt.Errorf("decrypting the token: %w", err)
	}
	defer clear(token)
	api := kube.Joined{Cluster: a.k, Token: token}
	if in, err = s.readAndKeepPin(ctx, api); err != nil {
		return in, need, err
	}
	if !in.described {
		a.add(finding.Finding{
			Severity: checks.Notice,
			Subject:  a.subject(),
			Problem: "the members cannot read the cluster's ConfigMap countersign-joined. It is missing, or they " +
				"lack the permission to get it. They cannot check the cluster's CA pin or mesh, and may not notice " +
				"deleted service accounts",
			Remedy: "upgrade the chart in that cluster, or " + a.again,
		})
		return in, need, nil
	}
	if !in.changed.After(a.k.Credential.IssuedAt) { // otherwise the members may have asked for another lifetime
		a.judgeLife(in.tokenLife)
	}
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
		a.add(finding.Finding{
			Severity: checks.Notice,
			Subject:  a.subject(),
			Problem: fmt.Sprintf("the API server shortened the lifetime of the members' token from %s to %s. "+
				"After an outage longer than that, the cluster must be joined again", inWords(wanted), inWords(life)),
			Remedy: "raise the API server's --service-account-max-token-expiration. If you cannot, as on EKS, " +
				"accept the limit: `countersign kube join " + shellword.Quote(a.k.Name) + " --token-ttl " +
				inWords(life) + "`. With Helm or a GitOps tool, set joinedTokenSeconds instead",
		})
	}
}

// inWords rounds a lifetime, and writes it as --token-ttl takes it.
func inWords(d time.Duration) string {
	if d < 2*time.Hour {
		return fmt.Sprintf("%.0fm", d.Minutes())
	}
	return fmt.Sprintf("%.0fh", d.Hours())
}

func (a *assessment) judgeMesh(ctx context.Context, api kube.Joined, in *installation, need demand) error {
	allowed, served, err := in.readMesh(ctx, api)
	a.hasMesh = allowed
	switch {
	case err != nil:
		return err
	case !allowed:
		a.block(finding.Finding{
			Severity: checks.Error,
			Subject:  a.subject(),
			Problem:  "the members are not allowed to list the cluster's endpoints, so its mesh does not work",
			Remedy:   a.again,
		})
	case in.webhook && !served && !need.idle:
		a.block(finding.Finding{
			Severity: checks.Error,
			Subject:  a.subject(),
			Problem:  "no pod serves the mesh webhook, so pods cannot be created in the mesh's namespaces",
			Remedy: "the controller needs an agent and an entry with an admin role " +
				"(docs/install/joined-clusters.md). Check its pods in that cluster: `kubectl -n " +
				shellword.Quote(in.namespace) + " get pods`",
		})
	}
	return nil
}

func (a *assessment) judgeMeshLabels(ctx context.Context, api kube.Joined) error {
	var labelled metav1.PartialObjectMetadataList
	_, err := api.Get(ctx, "/api/v1/namespaces?"+meshoff.Query, &labelled)
	if what := meshoff.Describe(&labelled); what != "" {
		a.add(finding.Finding{
			Severity: checks.Warning,
			Subject:  a.subject(),
			Problem:  what,
			Remedy:   meshoff.Cure,
		})
	}
	return err
}

func (a *assessment) judgeAgents(in *installation, need demand) {
	agents := a.facts.Agents[a.k.Name]
	todo := "check the agent logs in that cluster: `kubectl -n " + shellword.Quote(in.namespace) + " logs " +
		"daemonset/countersign-agent`"
	if in.described {
		todo += ". The nodes must be able to reach the members at " + in.servers + " (set by --server of " +
			"\"countersign kube join NAME\")"
	}
	switch {
	case agents.Connected > 0 && agents.Connected >= need.nodes:
	case agents.Partial && agents.Connected > 0: // another check reports the member
	case agents.Partial:
		a.add(finding.Finding{
			Severity: checks.Notice,
			Subject:  a.subject(),
			Problem:  "none of the cluster's agents is connected to the members that answered",
			Remedy:   todo,
		})
	case agents.Connected > 0:
		a.add(finding.Finding{
			Severity: checks.Notice,
			Subject:  a.subject(),
			Problem: fmt.Sprintf("an agent is connected on only %d of the cluster's %d nodes",
				agents.Connected, need.nodes),
			Remedy: "no action is needed while nodes start or agents are replaced. Otherwise, " + todo,
		})
	case agents.LastSeen.IsZero() && !in.described && a.usesSidecars(): // it may be installed without agents
		a.add(finding.Finding{
			Severity: checks.Notice,
			Subject:  a.subject(),
			Problem:  "none of the cluster's agents has connected",
			Remedy:   "no action is needed if the pods use sidecars. Otherwise, " + todo,
		})
	case agents.LastSeen.IsZero() && need.unplaced && a.usesSidecars():
		a.add(finding.Finding{
			Severity: checks.Notice,
			Subject:  a.subject(),
			Problem:  "no agent is scheduled on any of the cluster's nodes, so its pods need sidecars",
			Remedy: "no action is needed if that is intended, as on Fargate. Otherwise, check the chart values " +
				"agent.nodeSelector and agent.affinity",
		})
	case agents.LastSeen.IsZero():
		a.block(finding.Finding{
			Severity: checks.Error,
			Subject:  a.subject(),
			Problem:  "none of the cluster's agents has connected",
			Remedy:   todo,
		})
	case need.idle:
		a.block(finding.Finding{
			Severity: checks.Notice,
			Subject:  a.subject(),
			Problem:  "the cluster runs no pods, and has no node for an agent",
			Remedy:   "no action is needed if the cluster is scaled to zero",
		})
	case a.now.Sub(agents.LastSeen) < reconnectTime:
		a.block(finding.Finding{
			Severity: checks.Notice,
			Subject:  a.subject(),
			Problem:  "none of the cluster's agents is connected at the moment",
			Remedy:   "if this continues, " + todo,
		})
	default:
		a.block(finding.Finding{
			Severity: checks.Error,
			Subject:  a.subject(),
			Problem: "none of the cluster's agents has been connected since at least " +
				agents.LastSeen.UTC().Format(time.RFC3339),
			Remedy: todo,
		})
	}
}
