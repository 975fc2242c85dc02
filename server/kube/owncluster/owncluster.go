// Package owncluster looks after the Kubernetes cluster that the members run in. The leader registers it and publishes
// the bundle there, and members verify the tokens of pods that ask to join.
package owncluster

import (
	"cmp"
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State    state.Reader
	RPC      *rpc.Server
	Operator Operator
	Home     Settings
	// ReadBarrier is that of peers.Cluster.
	ReadBarrier func(ctx context.Context) error
}

// Operator registers kube clusters. *adminapi.Service implements it.
type Operator interface {
	AddKubeCluster(ctx context.Context, req *adminv1.KubeCluster) (*adminv1.KubeCluster, error)
}

// Service does this member's work in its kube cluster.
type Service struct {
	cfg    Config
	status leaderStatus
}

// New checks the settings and starts nothing.
func New(cfg Config) (*Service, error) {
	if err := cfg.Home.validate(); err != nil {
		return nil, err
	}
	return &Service{cfg: cfg}, nil
}

// Forms reports whether the members are pods that form the cluster by themselves.
func (s *Service) Forms() bool { return s.cfg.Home.Forms }

// Settings describe the kube cluster that the members run in, and are the same on every member; zero: there is none.
type Settings struct {
	API API // nil: none
	// Cluster is the name under which the leader registers the kube cluster, with the following fields, unless it
	// exists.
	Cluster, Kubeconfig string
	Audience            string // of its pods' and agents' tokens; empty: countersign
	AgentAccounts       []string
	DefaultID           string // empty: the usual one; NoDefaultID: none
	// LikeSPIRE says that pods should have no default ID, unless DefaultID gives one.
	LikeSPIRE bool
	// Forms says that the members are pods that form the cluster by themselves: they are admitted by their tokens, and
	// find the bundle in the ConfigMap that the leader makes.
	Forms bool
	// Namespace is that of the members' pods. It is empty without Forms.
	Namespace string
	// Data encodes a bundle for the ConfigMap. Forms requires it.
	Data func(*identity.Bundle) (map[string]string, error)
	// Unclaimed reports whether this member bootstrapped the cluster and has not yet ruled out a rival cluster. Until
	// then it neither issues nor admits. nil: false.
	Unclaimed func() bool
	// Claim makes Unclaimed false. The change must be durable when it returns.
	Claim func() error
	// Rival is called when another cluster was bootstrapped first. This member must then stop.
	Rival func(error)
	// Troubles returns the leader's other problems in the kube cluster, and must not block; nil: none.
	Troubles func() []string
}

// API is the API server of the members' kube cluster. *kube.Home implements it. Errors wrap identity.ErrUnavailable if
// there is no answer.
type API interface {
	// VerifyMember must accept only a token with the members' audience that belongs to the existing pod of that name,
	// in the members' own StatefulSet, namespace and service account. It must ask the API server each time.
	VerifyMember(ctx context.Context, token []byte, name string) (*kube.Claims, error)
	// Issuer returns the issuer of the cluster's tokens.
	Issuer(ctx context.Context) (string, error)
	// Bundle returns the published bundle, or an error that wraps identity.ErrNotFound.
	Bundle(ctx context.Context) (*kube.PublishedBundle, error)
	// CreateBundle must never overwrite: its error wraps identity.ErrExists then.
	CreateBundle(ctx context.Context, b kube.PublishedBundle) error
	// ConfigMapName returns namespace/name, for messages.
	ConfigMapName() string
}

const (
	homeAudience = "countersign"
	// homeKeys is where every API server publishes its token keys. The keys distinguish clusters that share an issuer,
	// as many do. TokenReview still decides.
	homeKeys      = "https://kubernetes.default.svc/openid/v1/jwks"
	homeEvery     = time.Minute
	homeRetryMost = 30 * time.Second
)

func (h *Settings) validate() error {
	if h.API == nil {
		return nil
	}
	if h.Cluster == "" || h.Kubeconfig == "" || h.Forms && h.Data == nil {
		return fmt.Errorf("%w: the settings for running in Kubernetes (Config.Home) need Cluster and Kubeconfig, and "+
			"also Data if Forms is set. This is a bug in the calling program",
			identity.ErrInvalid)
	}
	return nil
}

// leaderStatus is the outcome of the leader's last attempt.
type leaderStatus struct {
	problem atomic.Pointer[string] // nil: none
	warn    sync.Once              // warns once if the registration differs from the settings
	moved   atomic.Bool            // adopt has seen the registration of a former cluster
}

// troubles returns the problem for operators.
func (h *leaderStatus) troubles() []string {
	if p := h.problem.Load(); p != nil {
		return []string{*p}
	}
	return nil
}

// CheckClaimed returns why a member that bootstrapped a cluster does not serve it yet.
func (s *Service) CheckClaimed() error {
	if u := s.cfg.Home.Unclaimed; u == nil || !u() {
		return nil
	}
	why := "the trust bundle is about to be published"
	if p := s.status.problem.Load(); p != nil {
		why = *p
	}
	return fmt.Errorf("%w: this member does not serve requests yet. It must first confirm that no other member also "+
		"bootstrapped a new cluster: %s", identity.ErrUnavailable, why)
}

// RunLeader registers the kube cluster, and keeps its ConfigMap there, for as long as this member leads.
func (s *Service) RunLeader(ctx context.Context) {
	if s.cfg.Home.API == nil {
		return
	}
	defer s.status.problem.Store(nil) // the next leader reports its own
	task.Task{
		Name: "register the members' Kubernetes cluster", ReportedBy: "kube-home",
		Log:     s.cfg.Log.With("kube_cluster", s.cfg.Home.Cluster),
		Message: "cannot finish setting up the members' own Kubernetes cluster; trying again",
		Backoff: retry.Backoff{Min: peers.RetryFirst, Max: homeRetryMost},
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		err := errors.Join(s.publishBundle(ctx), s.Register(ctx))
		switch {
		case err == nil:
			s.status.problem.Store(nil)
		case errors.Is(err, errNoRoots):
			return peers.RetryFirst, nil // this is brief, and Ready reports it
		case ctx.Err() == nil:
			s.status.problem.Store(new(err.Error()))
		}
		return homeEvery, err
	})
}

var errNoRoots = fmt.Errorf("%w: the trust domain has no X.509 authority yet", identity.ErrUnavailable)

// publishBundle creates the ConfigMap by which other members find this cluster, if it is missing. It never changes an
// existing one. Another cluster's ConfigMap means that this cluster should not exist, or that someone put it there.
//
// After a crash, the next start finds either no ConfigMap or one with this cluster's root.
func (s *Service) publishBundle(ctx context.Context) error {
	h := &s.cfg.Home
	if !h.Forms {
		return nil
	}
	own := s.cfg.State.Bundle()
	if len(own.X509) == 0 {
		return errNoRoots
	}
	found, err := h.API.Bundle(ctx)
	if errors.Is(err, identity.ErrNotFound) {
		if found, err = s.createConfigMap(ctx, own); errors.Is(err, identity.ErrExists) {
			found, err = h.API.Bundle(ctx)
		}
	}
	if err != nil {
		return err
	}
	if err := s.checkSameCluster(own, found); err != nil {
		if h.Unclaimed != nil && h.Unclaimed() {
			err = fmt.Errorf("%w. Another CA cluster was bootstrapped first. To join it, delete this member's volume "+
				"and pod. If that cluster no longer exists, delete the ConfigMap and restart this member: `kubectl "+
				"-n %s delete configmap %s`",
				err, namespaceOf(h.API.ConfigMapName()), kube.BundleConfigMap)
			h.Rival(err)
		}
		return err
	}
	if h.Unclaimed == nil || !h.Unclaimed() {
		return nil
	}
	if err := h.Claim(); err != nil {
		return fmt.Errorf("cannot record in the data directory that the new CA cluster is set up: %w", err)
	}
	s.cfg.Log.Info("new cluster published; other members can now join",
		"config_map", h.API.ConfigMapName())
	return nil
}

func namespaceOf(configMap string) string {
	ns, _, _ := strings.Cut(configMap, "/")
	return ns
}

func (s *Service) createConfigMap(ctx context.Context, own *identity.Bundle) (*kube.PublishedBundle, error) {
	data, err := s.cfg.Home.Data(own)
	if err != nil {
		return nil, fmt.Errorf("encoding the bundle: %w", err)
	}
	b := kube.PublishedBundle{TrustDomain: s.cfg.TrustDomain.Name(), Data: data}
	if err := s.cfg.Home.API.CreateBundle(ctx, b); err != nil {
		return nil, err
	}
	s.cfg.Log.Info("published the trust bundle", "config_map", s.cfg.Home.API.ConfigMapName(), "sequence", own.Sequence)
	return &b, nil
}

// checkSameCluster refuses a ConfigMap that shares no root with this cluster.
func (s *Service) checkSameCluster(own *identity.Bundle, found *kube.PublishedBundle) error {
	name := s.cfg.Home.API.ConfigMapName()
	if td := found.TrustDomain; td != "" && td != s.cfg.TrustDomain.Name() {
		return fmt.Errorf("%w: ConfigMap %s belongs to trust domain %q, not %q",
			identity.ErrExists, name, td, s.cfg.TrustDomain.Name())
	}
	for rest := []byte(found.Data[kube.BundlePEM]); ; {
		var b *pem.Block
		if b, rest = pem.Decode(rest); b == nil {
			break
		}
		if rootcert.In(b.Bytes, own.X509...) {
			return nil
		}
	}
	return fmt.Errorf("%w: ConfigMap %s contains none of this installation's root certificates. Another installation "+
		"wrote it, or it predates the last root rotation. Check whether two installations share this "+
		"namespace", identity.ErrExists, name)
}

// NoDefaultID is the value of Settings.DefaultID by which a pod without an entry has no identity.
const NoDefaultID = "none"

// Register registers the kube cluster as an operator would with countersign kube add. One that is registered stays as
// it is, unless the settings turn its default ID off, or it was joined before the members moved there.
func (s *Service) Register(ctx context.Context) error {
	h := &s.cfg.Home
	if _, ok := s.cfg.State.KubeCluster(h.Cluster); !ok {
		if err := s.cfg.ReadBarrier(ctx); err != nil { // this member's state may be behind
			return fmt.Errorf("registering Kubernetes cluster %q: %w", h.Cluster, err)
		}
	}
	if k, ok := s.cfg.State.KubeCluster(h.Cluster); ok {
		s.status.warn.Do(func() {
			if h.Audience != "" && h.Audience != k.Audience {
				s.cfg.Log.Warn("tokens for kubernetes.audience are rejected, because the Kubernetes cluster is "+
					"registered with a different audience; repeat its countersign kube add with --replace --audience",
					"kube_cluster", h.Cluster, "audience", h.Audience, "registered", k.Audience)
			}
			for _, a := range h.AgentAccounts {
				if !slices.Contains(k.AgentAccounts, a) {
					s.cfg.Log.Warn("a service account in kubernetes.agent_accounts cannot run agents, because the "+
						"Kubernetes cluster is registered without it; repeat its countersign kube add with --replace "+
						"--agent-account",
						"kube_cluster", h.Cluster, "account", a)
				}
			}
		})
		if k.Joined() {
			return s.adopt(ctx, k)
		}
		return s.endDefaultID(ctx, k)
	}
	if err := s.checkNotJoined(ctx); err != nil {
		return err
	}
	audience := cmp.Or(h.Audience, homeAudience)
	issuer, err := h.API.Issuer(ctx)
	if err != nil {
		return fmt.Errorf("registering Kubernetes cluster %q: %w", h.Cluster, err)
	}
	req := &adminv1.KubeCluster{
		Name: h.Cluster, Issuer: issuer, Audience: audience, JwksUrl: homeKeys, Kubeconfig: h.Kubeconfig,
		TokenReview:   true,
		AgentAccounts: h.AgentAccounts, DefaultId: h.DefaultID,
	}
	if h.DefaultID == NoDefaultID || h.DefaultID == "" && h.LikeSPIRE {
		req.DefaultId, req.NoDefaultId = "", true
	}
	return s.addKubeCluster(ctx, req)
}

// endDefaultID takes the default ID from a registered cluster if the settings say so. Running pods may depend on that
// ID, so LikeSPIRE alone only asks the operator to decide.
func (s *Service) endDefaultID(ctx context.Context, k *identity.KubeCluster) error {
	switch h := &s.cfg.Home; {
	case k.DefaultID == "":
		return nil
	case h.DefaultID == "" && h.LikeSPIRE:
		return fmt.Errorf("pods without an entry get a default SPIFFE ID in Kubernetes cluster %s, unlike in SPIRE. "+
			"To turn that off, set kubernetes.default_id (chart: members.defaultID) to none. To keep it, use the "+
			"value %s",
			k.Name, k.DefaultID)
	case h.DefaultID != NoDefaultID:
		return nil
	case k.ManagedBy != "":
		return fmt.Errorf("cannot apply \"kubernetes.default_id: none\", because Kubernetes cluster %s is managed by "+
			"%s. Turn off the default ID there instead", k.Name, k.ManagedBy)
	}
	if err := s.cfg.ReadBarrier(ctx); err != nil { // so as not to undo a recent change
		return fmt.Errorf("cannot turn off the default SPIFFE ID of Kubernetes cluster %q: %w",
			k.Name, err)
	}
	current, ok := s.cfg.State.KubeCluster(k.Name)
	if !ok {
		return nil
	}
	req := api.KubeClusterToWire(current)
	req.DefaultId, req.NoDefaultId, req.Replace = "", true, true
	return s.addKubeCluster(ctx, req)
}

// addKubeCluster logs the warnings that a command would print.
func (s *Service) addKubeCluster(ctx context.Context, req *adminv1.KubeCluster) error {
	return s.cfg.RPC.AsSelf(ctx, adminv1.Admin_AddKubeCluster_FullMethodName, req,
		func(ctx context.Context) (any, error) {
			added, err := s.cfg.Operator.AddKubeCluster(ctx, req)
			for _, text := range added.GetWarnings() {
				s.cfg.Log.Warn("registered the members' Kubernetes cluster with a warning",
					"kube_cluster", req.Name, "warning", text)
			}
			return added, err
		})
}

// VerifyPod asks the API server about the token of a pod that wants to join. The caller waits for a verification slot,
// and gets no details until its token is authenticated.
func (s *Service) VerifyPod(ctx context.Context, token []byte, name string) (*kube.Claims, error) {
	if s.cfg.Home.API == nil || !s.cfg.Home.Forms {
		return nil, fmt.Errorf("%w: this member does not admit new members by service account token. Set "+
			"kubernetes.stateful_set on all members, or create a join token: `countersign token create --server`",
			identity.ErrPrecondition)
	}
	release, err := s.cfg.RPC.WaitForVerification(ctx)
	if err != nil {
		return nil, err
	}
	defer release()
	claims, err := s.cfg.Home.API.VerifyMember(ctx, token, name)
	if err != nil && !errors.Is(err, identity.ErrDenied) && !errors.Is(err, identity.ErrPrecondition) {
		err = rpc.Withhold(err, "verifying the pod's token: "+kube.Reason(err))
	}
	return claims, err
}

// Troubles lists what this member, as the leader, cannot do in its kube cluster. It does not block.
func (s *Service) Troubles() []string {
	out := s.status.troubles()
	if t := s.cfg.Home.Troubles; t != nil {
		out = append(out, t()...)
	}
	return out
}

// Examine reports the leader's problems in the members' own kube cluster.
func (s *Service) Examine(_ context.Context, x *checks.Report) {
	for _, id := range slices.Sorted(maps.Keys(x.Infos)) {
		for _, what := range x.Infos[id].Home {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Member(id),
				Problem:  what,
				Remedy:   "see the member's log for details, and fix the cause",
			})
		}
	}
}
