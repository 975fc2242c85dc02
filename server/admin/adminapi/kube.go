package adminapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/store/txn"
)

// KubeClusters returns the kind of Kubernetes clusters. Of options, only Try, KeyReplaced, JoinAccount,
// JoinToken, Replace and DefaultId count.
func (p Planned) KubeClusters(options *adminv1.KubeCluster) *write.Kind[identity.KubeCluster] {
	type cluster = identity.KubeCluster
	return &write.Kind[cluster]{
		Table: "kube_clusters", Key: func(k *cluster) string { return k.Name },
		Revision: func(r *cluster) uint64 { return r.Revision },
		Call: func(old, next *cluster) (string, any) {
			if next == nil {
				return adminv1.Admin_DeleteKubeCluster_FullMethodName, &adminv1.NameRequest{Name: old.Name}
			}
			req := api.KubeClusterToWire(next)
			req.Replace, req.Try, req.KeyReplaced = old != nil, options.Try, options.KeyReplaced
			return adminv1.Admin_AddKubeCluster_FullMethodName, req
		},
		Plan: func(ctx context.Context, r *effects.Report, old, next *cluster) (write.Write[cluster], error) {
			if next != nil {
				return p.after.planKube(ctx, r, options, old, *next)
			}
			r.Summarize("Kubernetes cluster %s would be removed%s", old.Name, p.present.describePods(ctx, old))
			r.Lose("the pods and agents of Kubernetes cluster %s lose their SVIDs at once", old.Name)
			switch rest := p.present.podsThatRemain(old); {
			case rest == "":
			case p.present == p.after:
				r.Warn(warning.AccessRemains, "%s", rest)
			default: // a warning would stop a strict apply, and no file is left to accept it
				r.Lose("but %s", rest)
			}
			p.present.warnOfUpstream(r, "these pods")
			p.present.warnOfRemainingTwin(r, old)
			return write.ByKey[cluster](p.present.deleteKubeCluster, old.Name), nil
		},
	}
}

func (s *Service) planKube(ctx context.Context, r *effects.Report, options *adminv1.KubeCluster,
	old *identity.KubeCluster, k identity.KubeCluster) (write.Write[identity.KubeCluster], error) {
	if err := identity.CheckKubeCluster(s.cfg.TrustDomain, &k); err != nil {
		return nil, err
	}
	if err := cmp.Or(s.checkUsable(old, k), s.checkKubeconfigKept(old, &k)); err != nil {
		return nil, namesCluster{err}
	}
	keys, leftOut, err := pubkeys.OfKube(&k).Accept()
	if err != nil {
		return nil, err
	}
	r.WarnAll(warning.KeysDropped, leftOut)
	k.CAPEM, k.JWKS = keys.CA, keys.JWKS
	if k.Joined() || options.JoinAccount != "" || len(options.JoinToken) > 0 {
		if err := s.planJoin(ctx, r, options, old, &k); err != nil {
			return nil, err
		}
	} else if options.Try && !write.Offline(ctx) {
		troubles, err := s.tryKube(ctx, old, &k)
		if err != nil {
			return nil, namesCluster{err}
		}
		r.WarnAll(warning.Unreachable, troubles)
	}
	s.describeKube(r, old, &k)
	refuseResetDefault(r, options, old, &k)
	effects.Examine(r, old, &k, func(k *identity.KubeCluster) { s.warnOfTwins(r, k) })
	if old != nil && !options.KeyReplaced {
		keys = keys.Replacing(pubkeys.OfKube(old))
		k.CAPEM, k.JWKS = keys.CA, keys.JWKS
	}
	keepsAgents := old == nil || !kube.OtherKeys(old, &k) || (options.Try && replacesJoinInPlace(ctx, old, &k))
	if keepsAgents {
		return func(ctx context.Context) (identity.KubeCluster, error) {
			return s.cfg.State.PutKubeCluster(ctx, k, old != nil)
		}, nil
	}
	r.Lose("the cluster's signing keys changed, so its agents must attest again, which they do automatically")
	return func(ctx context.Context) (identity.KubeCluster, error) {
		return s.cfg.State.ReplaceKubeCluster(ctx, k)
	}, nil
}

// refuseResetDefault refuses a call that replaces a registration, and gives the cluster's pods the usual default ID
// only because it does not mention one. They may then get IDs that policies and intentions already allow.
func refuseResetDefault(r *effects.Report, req *adminv1.KubeCluster, old, k *identity.KubeCluster) {
	unasked := req.Replace && req.DefaultId == "" && !identity.ByController(k.ManagedBy)
	if !unasked || old == nil || k.DefaultID == "" || k.DefaultID == old.DefaultID {
		return
	}

	keep := "--no-default-id"
	if old.DefaultID != "" {
		keep = "--default-id '" + old.DefaultID + "'"
	}
	r.Refuse(warning.DefaultIdentity, "the cluster's pods without an entry would get the default ID %s, because "+
		"--replace resets what the command leaves out. To keep the present setting, add %s", k.DefaultID, keep)
}

// planJoin gives k a credential if the call has a token. A trial only reaches the API server.
func (s *Service) planJoin(ctx context.Context, r *effects.Report, options *adminv1.KubeCluster,
	old, k *identity.KubeCluster) error {
	switch joining := options.JoinAccount != ""; {
	case !k.Joined() || !joining && len(options.JoinToken) > 0:
		return fmt.Errorf("%w: the request to join a Kubernetes cluster is malformed. It must name the token's "+
			"service account and set the kubeconfig to %q. This is a bug in the calling program",
			identity.ErrInvalid, identity.KubeconfigJoined)
	case !joining:
		if old == nil || !old.SameAPIServer(k) {
			r.Warn(warning.Unreachable, "the members have no token for the API server of Kubernetes cluster %s, so "+
				"its pods get no identities until you run: `countersign kube join %[1]s`", k.Name)
		}
		return nil
	case identity.ByController(k.ManagedBy):
		return fmt.Errorf("%w: cannot join the Kubernetes cluster, because its registration is managed by %s. The "+
			"controller would undo the join. Delete that resource first",
			identity.ErrPrecondition, k.ManagedBy)
	case write.Offline(ctx):
		return nil
	case txn.InTrial(ctx):
		return s.cfg.Joined.Admit(ctx, k, options.JoinAccount, nil)
	case len(options.JoinToken) == 0:
		return fmt.Errorf("%w: the request has no service account token for the Kubernetes API. Register the cluster "+
			"with \"countersign kube join NAME\"", identity.ErrInvalid)
	}
	return s.cfg.Joined.Admit(ctx, k, options.JoinAccount, options.JoinToken)
}

func (s *Service) describeKube(r *effects.Report, old, k *identity.KubeCluster) {
	td := s.cfg.TrustDomain.IDString()
	if old == nil {
		old = &identity.KubeCluster{}
		r.Summarize("Kubernetes cluster %s would be registered", k.Name)
	} else {
		r.Summarize("Kubernetes cluster %s would be replaced", k.Name)
	}
	if k.DefaultID == "" {
		r.Summarize("a pod without an entry has no identity")
	}
	if !slices.Equal(old.Issuers(), k.Issuers()) || old.Audience != k.Audience || old.JWKSURL != k.JWKSURL ||
		!pubkeys.OfKube(old).Public().Equal(pubkeys.OfKube(k)) || old.Kubeconfig != k.Kubeconfig ||
		old.TokenReview != k.TokenReview || k.Joined() && !k.SameAPIServer(old) {
		r.Gain("tokens that %s signs are accepted for the pods of Kubernetes cluster %s",
			rpc.IssuersOf(api.KubeClusterToWire(k)), k.Name)
	}
	if old.Audience != "" && old.Audience != k.Audience {
		r.Lose("agents and pods can no longer authenticate with service account tokens for the audience %q",
			old.Audience)
	}
	if old.Joined() && !k.Joined() {
		r.Lose("the members delete their token for the cluster's API server")
	}
	if old.DefaultID != k.DefaultID && k.DefaultID != "" {
		r.Gain("the cluster's pods without an entry get %s%s", td, k.DefaultID)
	}
	if old.DefaultID != k.DefaultID && old.DefaultID != "" {
		r.Lose("the cluster's pods without an entry lose %s%s", td, old.DefaultID)
		r.Warn(warning.DefaultIdentity, "the default identity of the cluster's pods changes from %s to %s",
			old.DefaultID, cmp.Or(k.DefaultID, "none"))
	}
	for _, account := range k.AgentAccounts {
		if !slices.Contains(old.AgentAccounts, account) {
			r.Gain("pods of service account %s may be agents of their nodes", account)
		}
	}
	for _, account := range old.AgentAccounts {
		if !slices.Contains(k.AgentAccounts, account) {
			r.Lose("agents that run as service account %s are no longer accepted", account)
		}
	}
}

// AddKubeCluster registers a kube cluster.
func (s *Service) AddKubeCluster(ctx context.Context, req *adminv1.KubeCluster) (*adminv1.KubeCluster, error) {
	defer clear(req.JoinToken)
	k := api.KubeClusterFromWire(req)
	if k.DefaultID != "" {
		rpc.About(ctx, rpc.ShortText(s.cfg.TrustDomain.IDString()+k.DefaultID))
	}
	// The current registration decides whether agents are evicted, and the current entries whether pods gain IDs.
	if !txn.InTrial(ctx) {
		if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil {
			return nil, err
		}
	}
	old, ok := s.cfg.State.KubeCluster(k.Name)
	err := identity.CheckKubeCluster(s.cfg.TrustDomain, k)
	switch {
	case err != nil:
		err = namesCluster{err}
	case ok && !req.Replace:
		err = fmt.Errorf("%w. Use --replace to replace the registration, or choose another name", identity.ErrExists)
	case req.DefaultId == "":
		err = s.checkOwnDefault(k)
	}
	if ok {
		k.ManagedBy = cmp.Or(k.ManagedBy, old.ManagedBy)
	} else if authn.ByMember(ctx) {
		s.excludeEarlierEntries(k)
	}
	kind := s.alone().KubeClusters(req)
	if callmeta.WantsUnchanged(ctx) {
		asRead := txn.Record{Kind: kind.Table, Key: k.Name, Revision: req.Revision}
		ctx = txn.Require(ctx, append(txn.Required(ctx), asRead))
	}
	var kept identity.KubeCluster
	var warnings []string
	switch {
	case err != nil:
	case req.PinEntriesTo != "":
		kept, warnings, err = s.registerPinning(ctx, *kind, req.PinEntriesTo, old, k)
	default:
		kept, warnings, err = write.Commit(ctx, s.cfg.Writes, kind, old, k)
	}
	if err != nil {
		return nil, registrationError(k.Name, err)
	}
	if k.Kubeconfig == "" && !s.cfg.State.Interests()[k.Name].Empty() {
		s.cfg.Log.Warn("entries that select pod labels or owners cannot match in this Kubernetes cluster, because it "+
			"is registered without a kubeconfig", "kube_cluster", k.Name)
	}
	s.cfg.Log.Info("registered a Kubernetes cluster",
		"kube_cluster", k.Name, "issuer", rpc.IssuersOf(req), "replaced", req.Replace)
	out := api.KubeClusterToWire(&kept)
	out.Warnings = warnings
	return out, nil
}

// checkOwnDefault keeps two clusters from sharing identities by accident: the admins of one would get the identities of
// the other. An operator who wants that sets the default ID explicitly.
func (s *Service) checkOwnDefault(k *identity.KubeCluster) error {
	if k.DefaultID == "" {
		return nil
	}
	for _, o := range s.cfg.State.KubeClusters() {
		if o.Name != k.Name && o.DefaultID == k.DefaultID {
			return fmt.Errorf("%w: Kubernetes cluster %q already uses the default ID %s, so the pods of %q would get "+
				"the same identities. Use --default-id '/%s%s' or --no-default-id. To share identities on purpose, "+
				"use --default-id '%s'",
				identity.ErrPrecondition, o.Name, o.DefaultID, k.Name, k.Name, k.DefaultID, k.DefaultID)
		}
	}
	return nil
}

// scratchVerifier returns a verifier for trying registrations. It verifies no caller.
func (s *Service) scratchVerifier() (*kube.Verifier, error) {
	return kube.New(kube.Config{Log: s.cfg.Log, Now: s.cfg.Now})
}

// namesCluster marks an error that says which cluster it is about. The checks of a record do so, because apply has
// other records.
type namesCluster struct{ error }

func (e namesCluster) Unwrap() error { return e.error }

// registrationError names the cluster once.
func registrationError(name string, err error) error {
	if errors.As(err, new(namesCluster)) {
		return err
	}
	return fmt.Errorf("registering Kubernetes cluster %.100q: %w", name, err)
}

// checkUsable tries the registration on a scratch verifier, so that the operator learns at once of an unreadable JWKS
// or an issuer that two clusters share. It accepts faults that can heal, such as a missing kubeconfig.
func (s *Service) checkUsable(old *identity.KubeCluster, k identity.KubeCluster) error {
	v, err := s.scratchVerifier()
	if err != nil {
		return err
	}
	others := slices.DeleteFunc(s.cfg.State.KubeClusters(), func(o identity.KubeCluster) bool {
		return o.Name == k.Name
	})
	if err := v.SetClusters([]identity.KubeCluster{k}); errors.Is(err, identity.ErrInvalid) {
		return err
	}
	if keepsIssuersAndKeys(old, &k) || errors.Is(v.SetClusters(others), identity.ErrInvalid) {
		return nil // an existing fault would be blamed on this registration
	}
	return onlyInvalid(v.SetClusters(append(others, k)))
}

// onlyInvalid drops the faults that can heal from the joined errors of SetClusters. Another cluster's unreadable
// kubeconfig would hide the reason for a rejection.
func onlyInvalid(err error) error {
	var all interface{ Unwrap() []error }
	if !errors.As(err, &all) {
		return err
	}
	heals := func(fault error) bool { return !errors.Is(fault, identity.ErrInvalid) }
	return errors.Join(slices.DeleteFunc(slices.Clone(all.Unwrap()), heals)...)
}

// keepsIssuersAndKeys reports whether k has the issuers of old, and has keys if old had any. Such a replacement cannot
// make tokens ambiguous. It must pass beside a conflict that is already stored, or nobody could repair a join there.
func keepsIssuersAndKeys(old, k *identity.KubeCluster) bool {
	hasKeys := func(k *identity.KubeCluster) bool { return k.Joined() || len(k.JWKS) > 0 || k.JWKSURL != "" }
	return old != nil && slices.Equal(old.Issuers(), k.Issuers()) && (hasKeys(k) || !hasKeys(old))
}

// ListKubeClusters lists all on one page: there are few.
func (s *Service) ListKubeClusters(ctx context.Context,
	req *adminv1.ListRequest) (*adminv1.ListKubeClustersResponse, error) {
	resp := &adminv1.ListKubeClustersResponse{}
	if req.Status {
		var err error
		if resp.Statuses, err = s.KubeStates(ctx); err != nil {
			return nil, err
		}
		s.addJoined(ctx, resp.Statuses)
	}
	for _, k := range s.cfg.State.KubeClusters() {
		resp.KubeClusters = append(resp.KubeClusters, api.KubeClusterToWire(&k))
	}
	return resp, nil
}

// DeleteKubeCluster ends the identities of its pods.
func (s *Service) DeleteKubeCluster(ctx context.Context, req *adminv1.NameRequest) (*adminv1.Empty, error) {
	old, err := write.Find(ctx, s.cfg.Writes, req.Name, s.cfg.State.KubeCluster)
	if old != nil {
		_, _, err = write.Commit(ctx, s.cfg.Writes, s.alone().KubeClusters(&adminv1.KubeCluster{}), old, nil)
	} else if err == nil {
		err = fmt.Errorf("%w. To list the clusters, run: `countersign kube list`", identity.ErrNotFound)
	}
	if err != nil {
		return nil, fmt.Errorf("deleting Kubernetes cluster %q: %w", req.Name, err)
	}
	s.cfg.Log.Info("deleted a Kubernetes cluster", "kube_cluster", req.Name)
	return &adminv1.Empty{}, nil
}

// checkKubeconfigKept refuses to remove a kubeconfig that entries need. Pods would silently lose those identities.
func (s *Service) checkKubeconfigKept(old, k *identity.KubeCluster) error {
	if old == nil || old.Kubeconfig == "" || k.Kubeconfig != "" || s.cfg.State.Interests()[k.Name].Empty() {
		return nil
	}
	var need []string
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Entry
		page, after = s.cfg.State.Entries(after, 1000)
		for _, e := range page {
			if e.NamesFacts() && identity.KubeClusterOf(e.Selectors) == k.Name {
				need = append(need, e.ID)
			}
		}
	}
	if len(need) == 0 {
		return nil
	}
	which := strings.Join(need[:min(len(need), 5)], ", ")
	return fmt.Errorf("%w: without a kubeconfig, members cannot read pod labels and owners in Kubernetes cluster %q, "+
		"so %s would no longer match (%s). Pass --kubeconfig again, or delete those entries first",
		identity.ErrPrecondition, k.Name, prose.Count(len(need), "entry", "entries"), which)
}

// tryKube tests a registration against its API server. If the same kubeconfig worked before, an unreachable API server
// is only a warning.
func (s *Service) tryKube(ctx context.Context, old, k *identity.KubeCluster) (warnings []string, err error) {
	v, err := s.scratchVerifier()
	if err != nil {
		return nil, err
	}
	warnings, err = v.Try(ctx, *k)
	if err == nil {
		return warnings, nil
	}
	if old != nil && old.TokenReview && old.Kubeconfig == k.Kubeconfig {
		return []string{trimKubeError(err, k.Name)}, nil
	}
	return nil, fmt.Errorf("%w: cannot verify tokens of Kubernetes cluster %q: %s. If the API server or the "+
		"kubeconfig is not available yet, add --untried to skip this test",
		identity.ErrPrecondition, k.Name, trimKubeError(err, k.Name))
}

// describePods counts a kube cluster's running workloads for a dry run. The removal itself waits for no other member.
func (s *Service) describePods(ctx context.Context, k *identity.KubeCluster) string {
	if !txn.InTrial(ctx) {
		return ""
	}
	pods := []identity.Selector{identity.Selector("k8s:cluster:" + k.Name)}
	c := s.cfg.Gather.Count(ctx, aggregate.Query{Selectors: pods})
	return fmt.Sprintf(". Agents currently serve %d of its workloads%s", c.Matches, c.Gap())
}
