package simulation

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
)

// checkWrites writes through each member, except the sick ones.
func (w *world) checkWrites(sick ...*host) error {
	for _, h := range w.home.members {
		if slices.Contains(sick, h) {
			continue
		}
		if _, err := adminv1.NewSecretsClient(h).PutSecret(background,
			&secretv1.PutRequest{Name: "probe", Value: []byte("x")}); err != nil {
			return fmt.Errorf("%s takes no write: %w", h.name, err)
		}
	}
	return nil
}

// checkMajority requires, while faults last, that a healthy majority takes writes and serves the healthy nodes.
func (w *world) checkMajority() {
	t := &w.trouble
	if t.outage {
		return
	}
	w.notef("waiting for the healthy members")
	w.seen["healthy majorities"]++
	sick := slices.Collect(maps.Keys(t.members))
	w.check(available, w.await(failoverTime, func() error { return w.checkWrites(sick...) }))
	w.check(available, w.await(recoveryTime, func() error {
		for _, x := range w.workloads {
			if x.node != nil && !t.nodes[x.node] {
				now := period{from: time.Now()}
				_, noSVID := w.probeSVIDs(x, now)
				if _, noSecret := w.probeSecrets(x, now); noSVID != nil || noSecret != nil {
					return errors.Join(noSVID, noSecret)
				}
			}
		}
		return nil
	}))
	w.check(denied, w.await(failoverTime, func() error { return w.checkLogins(period{from: time.Now()}) }))
	for _, h := range sick {
		if h.process == nil && !h.lost {
			w.check(reported, w.await(failoverTime, func() error { return w.home.checkReports(h.name) }))
		}
	}
}

// recover waits, after all faults have ended, until everything agrees with the model. The admin does only what the
// manual asks for: it replaces lost members and evicted agents, and after a forced rotation whatever has lost trust.
func (w *world) recover() {
	w.notef("waiting for the recovery")
	w.site.noteForced(w.trouble.forced)
	w.awaitRecovery(func() error {
		if err := w.home.joinLost(); err != nil {
			return err
		}
		return w.checkWrites()
	})
	w.awaitRecovery(w.resumeDatabase)
	w.sleep(2 * time.Second) // for writes that were under way
	w.awaitRecovery(func() error {
		if err := w.readBack(); err != nil {
			return err
		}
		w.lostAnswer = false
		return w.kube.register()
	})
	w.check(ascending, w.await(failoverTime, w.home.checkSequence))
	if w.rewound.After(w.recovered) {
		w.check(available, w.await(atOnce, w.checkNewSVIDsCount))
	}
	began, repaired := time.Now(), map[*node]time.Time{}
	w.awaitRecovery(func() error {
		if err := w.home.readBundle(); err != nil {
			return err
		}
		overdue := time.Since(began) > maxStaleness
		return errors.Join(w.readmitNodes(overdue, repaired), w.restoreFederation(overdue))
	})
	rotating := false
	w.awaitRecovery(func() (err error) {
		if rotating, err = w.readRotation(); err != nil {
			return err
		}
		err = w.checkWorkloads()
		if err != nil && w.trouble.forced { // the rotation may have gone on
			w.revokeAgain()
			return errors.Join(err, w.readmitNodes(true, repaired), w.restoreFederation(true))
		}
		return err
	})
	w.sleep(time.Second) // for the last member to get that bundle
	w.retireRevoked()
	w.checkTaints()
	w.checkPins()
	forced := w.trouble.forced
	w.trouble, w.recovered = trouble{trustChanged: rotating, tainted: w.trouble.tainted && rotating}, time.Now()
	if forced && rotating {
		w.trouble.force()
	}
	w.notef("recovered")
}

func (w *world) awaitRecovery(check func() error) {
	if err := w.await(recoveryTime, check); err != nil {
		w.check(available, fmt.Errorf("no recovery: %w; check reports %q", err, w.home.findings()))
	}
}

var (
	revokeCommand = regexp.MustCompile(`bundle revoke --force --kind (\w+) -- ([\w-]+)`)
	taintCommand  = regexp.MustCompile(`authority taint --now --use-deadline 10s --kind (\w+)`)
)

// revokeAgain runs the commands that check offers when a restore has brought back a compromised authority.
func (w *world) revokeAgain() {
	if !w.rewound.After(w.recovered) {
		return
	}
	findings, a := strings.Join(w.home.findings(), "\n"), w.newAdmin(w.home.intact(), 0)
	soon := durationpb.New(10 * time.Second)
	if m := taintCommand.FindStringSubmatch(findings); m != nil {
		a.method = adminv1.Trust_Rotate_FullMethodName
		a.changeTrust(&adminv1.RotateRequest{Kind: m[1], Compromised: a.activeAuthority(m[1]), UseDeadline: soon})
	} else if m := revokeCommand.FindStringSubmatch(findings); m != nil {
		a.method = adminv1.Trust_RevokeAuthority_FullMethodName
		if a.change(&adminv1.AuthorityRequest{Kind: m[1], Id: m[2], Force: true}, nil) != nil {
			a.method = adminv1.Trust_ChangeRotation_FullMethodName // a rotation is about to revoke it
			a.change(&adminv1.ChangeRotationRequest{Kind: m[1], AckDeadline: soon, UseDeadline: soon}, nil)
		}
	}
}

// readRotation reports whether a rotation is under way, and notes the cluster's level.
func (w *world) readRotation() (rotating bool, err error) {
	at := w.home.intact()
	s, err := at.admin().ClusterStatus(background, &adminv1.Empty{})
	if err != nil {
		return false, err
	}
	w.level = s.Level
	res, err := adminv1.NewTrustClient(at).GetRotation(background, &adminv1.RotationRequest{})
	return slices.ContainsFunc(res.GetRotations(), func(r *adminv1.Rotation) bool {
		return r.Phase != "done" && r.Phase != "rolledback"
	}), err
}

// readBack compares the state of each member with the model, and ends its doubts.
func (w *world) readBack() error {
	for _, h := range w.home.members {
		state, err := w.readState(h)
		if err != nil {
			return fmt.Errorf("reading the state of %s: %w", h.name, err)
		}
		now := period{from: time.Now().Add(1)}
		for _, fact := range slices.Concat(w.model.named(""), slices.Sorted(maps.Keys(state))) {
			value, possible := state[fact], w.model.values(fact, now)
			if strings.HasPrefix(fact, nodeFact("")) {
				if _, ours := state[fact]; !ours {
					continue
				}
				if value == present && slices.Contains(possible, evicted) { // it has returned
					value = evicted
				}
			}
			if !slices.Contains(possible, value) {
				w.check(noLostWrite, fmt.Errorf("at %s, %s is %q, want one of %q", h.name, fact, value, possible))
			}
			w.model.learn(fact, value, time.Now())
		}
	}
	return nil
}

// readState reads every fact of the model from a member.
func (w *world) readState(h *host) (facts, error) {
	state, errs := facts{}, []error(nil)
	found := func(err error) bool {
		if status.Code(err) != codes.NotFound {
			errs = append(errs, err)
		}
		return err == nil
	}
	entries, err := h.entries()
	if !found(err) {
		return nil, err
	}
	for _, e := range entries {
		state[w.factOfEntry(e)] = valueOfEntry(e)
	}
	if res, err := adminv1.NewIntentionsClient(h).ListIntentions(background,
		&adminv1.ListIntentionsRequest{}); found(err) {
		for _, r := range res.Intentions {
			state[factOfRule(r)] = present
		}
	}
	secrets := adminv1.NewSecretsClient(h)
	if res, err := secrets.ListSecretPolicies(background, &adminv1.ListSecretPoliciesRequest{}); found(err) {
		for _, p := range res.Policies {
			state[policyFact(p.Prefix, p.Id)] = map[bool]string{false: allow, true: deny}[p.Deny]
		}
	}
	for _, name := range secretNames {
		if s, err := secrets.GetSecret(background, &secretv1.GetRequest{Name: name}); found(err) {
			state[secretFact(name)] = string(s.Value)
		}
	}
	for _, n := range w.nodes {
		state[nodeFact(n.name)] = evicted
		if a, err := h.admin().GetAgent(background, &adminv1.NameRequest{Name: n.id}); found(err) {
			state[nodeFact(n.name)] = map[bool]string{false: present, true: banned}[a.Banned]
		}
	}
	if res, err := adminv1.NewTransitClient(h).ListTransitKeys(background,
		&adminv1.ListTransitKeysRequest{}); found(err) {
		for _, k := range res.Keys {
			state["transit "+k.Name] = present + k.Damage
		}
	}
	for name, fact := range map[string]string{w.issuers.ci.name: providerFact, loginProvider: loginFact} {
		_, err := adminv1.NewProvidersClient(h).GetProvider(background, &adminv1.ProviderRequest{Name: name})
		if found(err) {
			state[fact] = present
		}
	}
	if res, err := adminv1.NewRolesClient(h).ListRoleBindings(background,
		&adminv1.ListRoleBindingsRequest{}); found(err) && len(res.Bindings) > 0 {
		state[bindingFact] = present
	}
	if res, err := adminv1.NewDatabasesClient(h).ListDatabases(background,
		&adminv1.ListDatabasesRequest{}); found(err) && slices.ContainsFunc(res.Databases, gives) {
		state[secretFact(databaseSecret)] = present
	}
	if res, err := adminv1.NewACMEClient(h).ListACMEAccounts(background,
		&adminv1.ListACMEAccountsRequest{RulesOnly: true, WithClients: true}); found(err) && len(res.Accounts) > 0 {
		state[accountFact] = present
		for _, c := range res.Accounts[0].Clients {
			state[clientFact(c.Id)] = present
		}
	}
	if _, err := adminv1.NewFederationClient(h).GetFederation(background,
		&adminv1.NameRequest{Name: partnerDomain}); found(err) {
		state[federationFact] = present
	}
	if s, err := adminv1.NewScopesClient(h).GetScope(background, &adminv1.ScopeRequest{Name: teamScope}); found(err) {
		state[scopeFact] = valueOfScope(s)
	}
	return state, errors.Join(append(errs, w.readClusters(h, state), w.readRevocations(h, state))...)
}

// readmitNodes returns nil once every agent that is not banned is connected. repaired says when one was installed anew.
func (w *world) readmitNodes(overdue bool, repaired map[*node]time.Time) (err error) {
	for _, n := range w.nodes {
		fact, now := nodeFact(n.name), period{from: time.Now().Add(1)}
		if w.model.must(fact, now, banned) {
			continue
		}
		problem := n.checkAdmitted()
		needsToken := n.certificate == nil && w.model.must(fact, now, evicted)
		if problem != nil && (needsToken || overdue && w.trouble.forced) && time.Since(repaired[n]) > failoverTime {
			w.trouble.begin().nodes[n] = true
			if n.reinstall() == nil {
				repaired[n] = time.Now()
			}
		}
		err = errors.Join(err, problem)
	}
	return err
}

// restoreFederation returns nil once each side has the other's bundle. One that has missed a whole rotation cannot
// authenticate the other's endpoint, and its admin has to pin the bundle again.
func (w *world) restoreFederation(overdue bool) error {
	if w.partner == nil {
		return nil
	}
	follow := func(c, other *cluster, excused bool) error {
		at := adminv1.NewFederationClient(c.intact())
		if err := other.readBundle(); err != nil {
			return err
		}
		f, err := at.GetFederation(background, &adminv1.NameRequest{Name: other.td.Name()})
		if status.Code(err) == codes.NotFound || err == nil && f.Sequence == other.bundle.Sequence {
			return nil
		}
		if overdue && excused && f.GetSequence() < other.bundle.Sequence {
			w.notef("%s pins the bundle of %s again", c.td, other.td)
			_, err = at.UpdateFederation(background, other.invitation())
		}
		return fmt.Errorf("%s has sequence %d of %s, which is at %d: %s %v", c.td, f.GetSequence(), other.td,
			other.bundle.Sequence, f.GetStatus().GetLastError(), err)
	}
	t := &w.trouble
	return errors.Join(follow(w.partner, w.home, t.forced || t.trustChanged && !t.none()),
		follow(w.home, w.partner, w.partnerRotates && !t.none()))
}

// checkWorkloads requires that each workload has exactly what the model says now.
func (w *world) checkWorkloads() error {
	now := period{from: time.Now().Add(1)}
	if err := w.home.readBundle(); err != nil {
		return err
	}
	if w.partner != nil {
		if err := errors.Join(w.partner.readBundle(), checkBundle(w.partnersWorkload, w.home)); err != nil {
			return err
		}
	}
	if err := w.checkLogins(now); err != nil {
		return err
	}
	for _, p := range w.probes() {
		if err := errors.Join(p.try(now)); err != nil {
			return err
		}
	}
	for _, x := range w.peers(now) {
		if err := checkBundle(x, w.home); err != nil {
			return err
		}
	}
	return errors.Join(w.checkPeers(now), w.checkSite())
}
