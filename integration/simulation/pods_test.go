package simulation

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/testing/simnet"
)

const (
	reviewedCluster = "reviewed"
	clusterSelector = "k8s:cluster:" + reviewedCluster
	labelSelector   = "k8s:pod-label:tier:front"
	accountSelector = "k8s:sa:"
)

// The pods' default IDs are among ids, so that the generated entries, policies and revocations concern them.
var pods = []pod{{"web", true}, {"api", false}}

// kubeNode is a Kubernetes node whose pods need a TokenReview for everything that a member gives them.
type kubeNode struct {
	*node
	api       *apiServer
	pods      []*runningPod // those of the node, and then one with a sidecar
	outages   spell         // of the API server, for any member
	obstacles spell         // that keep all members from issuing
	tokenless int           // how many faults keep the pods' tokens from the agent
}

// installPods registers the cluster with a default ID, and lets its pods read the secrets.
func (w *world) installPods(a *admin) {
	k := &kubeNode{api: w.newAPIServer(), node: &node{
		cluster: w.home, name: "k1", ip: w.newAddress(), log: w.newLogPipe("k1"),
		kubeCluster: reviewedCluster, kubeNode: "k1",
	}}
	w.kube, w.nodes = k, append(w.nodes, k.node)
	for _, p := range pods {
		k.addPod(podObject{pod: p, name: p.account, node: k.name}, k.node)
	}
	w.must(k.register())
	w.must(k.reinstall())
	w.must(w.await(time.Minute, k.checkAdmitted))
	k.addSidecar()

	a.method = adminv1.Secrets_SetSecretPolicy_FullMethodName
	w.must(a.change(&adminv1.SecretPolicy{Prefix: prefixes[0], Id: patterns[0], Can: []string{"read"}},
		facts{policyFact(prefixes[0], patterns[0]): allow}))
}

// register registers the cluster, unless it is registered.
func (k *kubeNode) register() error {
	if k == nil || k.w.model.podRecords().Registered {
		return nil
	}
	return k.w.newAdmin(k.intact(), 0).putPodCluster(func(r *podRecords) { r.DefaultPath = accountPath })
}

// The faults that take a part of a round.
const (
	apiOutage   = "lose the API server"
	reviewLimit = "limit TokenReviews"
	podDeletion = "delete a pod"
	rejection   = "reject a sidecar's token"
)

// podFaults are the steps of a plan with pods that are no calls. None of them is trouble, so every promise holds.
var podFaults = map[string]fault{
	apiOutage: func(w *world, _ *host, r *rand.Rand) func() {
		return w.kube.loseAPIServer(oneOf(r, 1, 2, members, members, members, members), oneOf(r, false, true))
	},
	reviewLimit: func(w *world, _ *host, r *rand.Rand) func() { return w.kube.limitReviews(oneOf(r, 0, 0.5, 2)) },
	podDeletion: func(w *world, _ *host, r *rand.Rand) func() {
		return w.kube.deletePod(oneOf(r, w.kube.pods...), oneOf(r, false, true))
	},
	rejection: func(w *world, _ *host, _ *rand.Rand) func() { return w.kube.rejectSidecar() },
	"restart an agent": func(w *world, _ *host, r *rand.Rand) func() {
		return oneOf(r, w.kube.node, w.kube.node, w.kube.sidecar().at, oneOf(r, w.nodes...)).restart()
	},
	"restart an agent that has saved no token": func(w *world, _ *host, _ *rand.Rand) func() {
		return w.kube.restartWithoutTokens()
	},
	"reset an agent's connections": func(w *world, _ *host, _ *rand.Rand) func() {
		w.net.Reset(w.kube.ip, simnet.Both, 1)
		w.kube.away.begin()()
		return func() {}
	},
}

// loseAPIServer takes the API server from so many members, beginning with the agent's.
func (k *kubeNode) loseAPIServer(count int, drop bool) (undo func()) {
	own := slices.IndexFunc(k.members, func(h *host) bool {
		return k.run != nil && net.JoinHostPort(h.ip, mainPort) == k.run.Status().Member
	})
	hosts := slices.Concat(k.members[max(own, 0):], k.members)[:count]
	undo = all(k.outages.begin(), k.api.failFor(hosts, drop))
	// Members that have lost it in turn may all be without it.
	if count == members || k.outages.active > 1 {
		return all(undo, k.obstacles.begin())
	}
	return undo
}

// limitReviews has the API server turn away the TokenReviews beyond so many per second. The members' watches go on.
func (k *kubeNode) limitReviews(perSecond float64) (undo func()) {
	k.w.notef("the API server allows %v TokenReviews per second", perSecond)
	set := func(limit *rate.Limiter) { k.api.locked(func() { k.api.limit = limit }) }
	set(rate.NewLimiter(rate.Limit(perSecond), 1))
	return all(func() { set(nil) }, k.obstacles.begin())
}

func (n *node) restart() (start func()) {
	n.w.notef("the agent of %s stops", n.name)
	n.crash(false)
	n.keptDown++
	return all(n.away.begin(), func() {
		n.keptDown--
		n.start()
	})
}

// restartWithoutTokens leaves the volumes without tokens until the kubelet's next pass, as after an upgrade from 0.9.0.
func (k *kubeNode) restartWithoutTokens() (start func()) {
	start, end := k.restart(), k.obstacles.begin()
	k.tokenless++
	return all(start, func() {
		k.w.spawn(func() {
			k.w.sleep(atOnce)
			k.tokenless--
			end()
		})
	})
}

// podOperations take the place of most operations of the same names, in a plan with pods. Their weights add to those of
// the plan's themes.
var podOperations = map[string]operation{
	adminv1.Admin_CreateEntry_FullMethodName: {6, func(a *admin) {
		e := a.newPodEntry()
		if held := a.w.model.podRecords().Entries; len(held) > 0 && a.rand.IntN(3) == 0 { // it gives what another does
			account, labelled := e.Account, e.Labelled
			e = oneOf(a.rand, held...)
			e.Account, e.Labelled = account, labelled
		}
		a.createPodEntry(e)
	}},
	adminv1.Admin_UpdateEntry_FullMethodName: {5, updatePodEntry},
	adminv1.Admin_DeleteEntry_FullMethodName: {6, func(a *admin) {
		if n := len(a.w.model.podRecords().Entries); n > 0 {
			a.deletePodEntry(a.rand.IntN(n))
		}
	}},
	adminv1.Admin_AddKubeCluster_FullMethodName: {4, func(a *admin) {
		a.putPodCluster(func(r *podRecords) {
			if a.rand.IntN(3) > 0 && r.Registered {
				r.AgentAccount = !r.AgentAccount
			} else {
				r.DefaultPath = oneOf(a.rand, accountPath, accountPath, "/db", "")
			}
		})
	}},
	adminv1.Admin_DeleteKubeCluster_FullMethodName: {0, func(a *admin) {
		records := podRecords{Entries: a.w.model.podRecords().Entries}
		a.change(&adminv1.NameRequest{Name: reviewedCluster}, facts{podsFact: records.String()})
	}},
}

func (a *admin) newPodEntry() podEntry {
	r := a.rand
	return podEntry{
		Account: oneOf(r, "", pods[0].account, pods[1].account), Labelled: r.IntN(4) == 0,
		Path: oneOf(r, "/web", "/api", "/db", accountPath), Hint: oneOf(r, "", "", "", "inside"),
		DNSName: oneOf(r, "", "", "", "shop.test"), Federated: a.w.partner != nil && r.IntN(3) == 0,
		KeepDefault: oneOf(r, "", "", "", "first", "last"), TTL: oneOf(r, 0, 0, jwtTTL),
	}
}

// updatePodEntry changes one property of an entry.
func updatePodEntry(a *admin) {
	entries := a.w.model.podRecords().Entries
	if len(entries) == 0 {
		return
	}

	i, other := a.rand.IntN(len(entries)), a.newPodEntry()
	e := entries[i]
	oneOf(a.rand,
		func() { e.TTL = cmp.Or(e.TTL, x509TTL) + time.Second },
		func() { e.Account = other.Account },
		func() { e.Labelled = !e.Labelled },
		func() { e.Path = other.Path },
		func() { e.Hint, e.DNSName = other.Hint, other.DNSName },
		func() { e.Federated, e.KeepDefault = other.Federated, other.KeepDefault },
	)()
	a.updatePodEntry(i, e)
}

func (a *admin) putPodCluster(edit func(*podRecords)) error {
	records := a.w.model.podRecords()
	edit(&records)
	k := a.w.kube.api.registration()
	k.Replace, k.DefaultId, k.NoDefaultId = records.Registered, records.DefaultPath, records.DefaultPath == ""
	if records.AgentAccount {
		k.AgentAccounts = []string{"other/agent"}
	}

	records.Registered, a.method = true, adminv1.Admin_AddKubeCluster_FullMethodName
	return a.change(k, facts{podsFact: records.String()})
}

func (a *admin) createPodEntry(e podEntry) error {
	records := a.w.model.podRecords()
	records.Entries, a.method = append(records.Entries, e), adminv1.Admin_CreateEntry_FullMethodName
	return a.change(e.request(), facts{podsFact: records.String()})
}

func (a *admin) updatePodEntry(i int, e podEntry) (err error) {
	records, req := a.w.model.podRecords(), e.request()
	if req.Id, err = a.podEntryID(i); err != nil {
		return err
	}
	records.Entries[i], a.method = e, adminv1.Admin_UpdateEntry_FullMethodName
	return a.change(req, facts{podsFact: records.String()})
}

func (a *admin) deletePodEntry(i int) error {
	records := a.w.model.podRecords()
	id, err := a.podEntryID(i)
	if err != nil {
		return err
	}
	records.Entries, a.method = slices.Delete(records.Entries, i, i+1), adminv1.Admin_DeleteEntry_FullMethodName
	return a.change(&adminv1.NameRequest{Name: id}, facts{podsFact: records.String()})
}

func (a *admin) podEntryID(i int) (string, error) {
	entries, err := a.at.podEntries()
	if i >= len(entries) {
		return "", errors.Join(err, errInDoubt)
	}
	return entries[i].Id, nil
}

func (e podEntry) request() *adminv1.Entry {
	req := &adminv1.Entry{
		SpiffeId: "spiffe://" + homeDomain + e.Path, Selectors: []string{clusterSelector, "k8s:ns:shop"},
		Hint: e.Hint, DnsNames: strings.Fields(e.DNSName), KeepDefault: e.KeepDefault,
	}
	if e.Account != "" {
		req.Selectors = append(req.Selectors, accountSelector+e.Account)
	}
	if e.Labelled {
		req.Selectors = append(req.Selectors, labelSelector)
	}
	if e.Federated {
		req.FederatesWith = []string{partnerDomain}
	}
	if e.TTL != 0 {
		req.X509Ttl = durationpb.New(e.TTL)
	}
	return req
}

func isPodEntry(e *adminv1.Entry) bool { return slices.Contains(e.Selectors, clusterSelector) }

// podEntries returns the oldest first.
func (h *host) podEntries() ([]*adminv1.Entry, error) {
	res, err := h.admin().ListEntries(background, &adminv1.ListRequest{})
	entries := slices.DeleteFunc(res.GetEntries(), func(e *adminv1.Entry) bool { return !isPodEntry(e) })
	slices.SortFunc(entries, func(a, b *adminv1.Entry) int {
		return a.CreatedAt.AsTime().Compare(b.CreatedAt.AsTime())
	})
	return entries, err
}

// readClusters adds the Kubernetes clusters and the pods' entries to a member's state.
func (w *world) readClusters(h *host, state facts) error {
	res, err := h.admin().ListKubeClusters(background, &adminv1.ListRequest{})
	if err != nil {
		return fmt.Errorf("listing the Kubernetes clusters: %w", err)
	}
	var records podRecords
	for _, k := range res.KubeClusters {
		if k.Name == reviewedCluster {
			records = podRecords{Registered: true, DefaultPath: k.DefaultId, AgentAccount: len(k.AgentAccounts) > 0}
		} else {
			state[kubeFact] = present
		}
	}
	if w.kube == nil {
		return nil
	}

	entries, err := h.podEntries()
	for _, e := range entries {
		read := podEntry{
			Labelled: slices.Contains(e.Selectors, labelSelector),
			Path:     strings.TrimPrefix(e.SpiffeId, h.td.IDString()),
			Hint:     e.Hint, DNSName: strings.Join(e.DnsNames, " "), Federated: len(e.FederatesWith) > 0,
			KeepDefault: e.KeepDefault, TTL: e.X509Ttl.AsDuration(),
		}
		for _, s := range e.Selectors {
			if account, ok := strings.CutPrefix(s, accountSelector); ok {
				read.Account = account
			}
		}
		records.Entries = append(records.Entries, read)
	}
	state[podsFact] = records.String()
	return err
}
