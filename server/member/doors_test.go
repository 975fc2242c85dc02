package member

import (
	"context"
	"crypto/tls"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
)

// withdrawals are the ways to take access from one tenant. The first takes nothing.
var withdrawals = []struct {
	name string
	do   func(*tenant)
}{
	{"change the entries' lifetimes", func(x *tenant) {
		x.updateEntries(func(e *adminv1.Entry) { e.X509Ttl = durationpb.New(time.Hour / 2) })
	}},
	{"delete the entries", (*tenant).deleteEntries},
	{"delete the entries, and create them again", func(x *tenant) { x.deleteEntries(); x.createEntries() }},
	{"change the selectors", func(x *tenant) { x.replaceInSelectors(func(s string) string { return s + "0" }) }},
	{"change the selectors, and back", func(x *tenant) {
		x.replaceInSelectors(func(s string) string { return s + "0" })
		x.replaceInSelectors(func(s string) string { return strings.TrimSuffix(s, "0") })
	}},
	{"take the entries' power, and give it back", func(x *tenant) {
		x.entries = slices.DeleteFunc(x.entries, func(e *adminv1.Entry) bool { return e.AdminRole == "" })
		x.updateEntries(func(e *adminv1.Entry) { e.AdminRole, e.Admin, e.Downstream = "", false, false })
		x.updateEntries(func(e *adminv1.Entry) { e.AdminRole = "operator" })
	}},
	{"ban the agent", (*tenant).ban},
	{"ban the agent, lift the ban, and it returns", func(x *tenant) { x.ban(); x.evict(true); x.attest() }},
	{"evict the agent", func(x *tenant) { x.evict(false) }},
	{"evict the agent, and it returns", func(x *tenant) { x.evict(false); x.attest() }},
	{"disallow the agent's account, and allow it again", func(x *tenant) {
		x.addClusters("shop/other")
		x.addClusters("shop/agent")
	}},
	{"delete the pods", func(x *tenant) {
		close(x.podsEnd)
		for _, m := range x.members {
			until(x.t, "the pods are gone", func() bool {
				return !m.pods.PodRuns(x.watched.name, x.watched.podUID("alone"))
			})
		}
	}},
	{"delete the kube clusters", (*tenant).deleteClusters},
	{"delete the kube clusters, add them again, and the agent returns", func(x *tenant) {
		x.deleteClusters()
		x.addClusters("shop/agent")
		x.attest()
	}},
	{"delete the providers", (*tenant).deleteProviders},
	{"delete the providers, and add them again", func(x *tenant) { x.deleteProviders(); x.addProviders() }},
	{"delete the role binding", (*tenant).unbind},
	{"delete the role binding, and make it again", func(x *tenant) { x.unbind(); x.bind() }},
	{"delete the ACME client", (*tenant).deleteClient},
	{"delete the ACME account", (*tenant).deleteAccount},
	{"delete the ACME account, and create it again", func(x *tenant) { x.deleteAccount(); x.create(x.name) }},
	{"revoke the serial numbers", (*tenant).revokeSerials},
	{"revoke the IDs and the person", func(x *tenant) { x.revokeIDs(nil) }},
	{"revoke the IDs and the person, and all get new credentials", func(x *tenant) {
		x.revokeIDs(nil)
		x.deleteAccount() // orderByACME creates it
		x.obtainCredentials()
		x.takeLeases()
	}},
	{"block the IDs and the person", func(x *tenant) { x.revokeIDs(durationpb.New(time.Hour)) }},
	{"revoke the agent, and it returns", func(x *tenant) {
		x.revoke(&adminv1.CreateRevocationRequest{Agent: x.agentID()})
		x.attest()
	}},
}

// TestEveryCredentialAtEveryDoor shows every kind of credential at every door of three members, after every way to
// withdraw it. testdata/doors.txt has the doors that admit it, where that differs from the first section. A door with a
// question mark says that it cannot tell. Review each line that -update changes.
func TestEveryCredentialAtEveryDoor(t *testing.T) {
	names := []string{"late"}
	for i := range withdrawals {
		names = append(names, fmt.Sprint("t", i))
	}
	w, ctx := newDoorWorld(t, names), t.Context()
	first, last := w.members[0], w.members[2]
	w.ok(first.store.Writer(first.node).PutDatabase(ctx, secret.Database{Name: leaseDatabase}))
	w.ok(adminv1.NewSecretsClient(w.socket).SetSecretPolicy(ctx,
		&adminv1.SecretPolicy{Prefix: secret.DatabasePrefix, Id: "spiffe://leak.test/*", Can: []string{"read"}}))
	var tenants []*tenant
	for i := range withdrawals {
		x := w.newTenant(fmt.Sprint("t", i))
		x.takeLeases()
		tenants = append(tenants, x)
	}
	var out strings.Builder
	var usual []string
	round := byte(0)
	settle := func(members ...*testMember) {
		w.awaitLeases(round)
		round++
		w.catchUp(members...)
	}
	report := func(title string, x *tenant, members ...*testMember) {
		fmt.Fprintf(&out, "\n%s\n", title)
		lines := x.survey(members)
		for i, line := range lines {
			if usual == nil || line != usual[i] {
				fmt.Fprintf(&out, "    %-26s%s\n", x.credentials[i].kind, line)
			}
		}
		if usual == nil {
			usual = lines
		}
	}
	settle(w.members...)
	for _, x := range tenants {
		x.awaitPods(w.members...)
	}
	kept := tenants[0]
	w.brokersAgent = kept.agent
	report("nothing", kept, w.members...)
	for _, x := range tenants[1:] {
		if got := x.admitting(first, x.credentials[1]); got != usual[1] {
			t.Fatalf("before any withdrawal, tenant %s is admitted at %q", x.name, got)
		}
	}
	kept.checkVaultTokensGiveNoSVID()

	for i, way := range withdrawals {
		way.do(tenants[i])
	}
	settle(w.members...)
	for i, way := range withdrawals {
		report(way.name, tenants[i], w.members...)
	}

	if slices.ContainsFunc(first.node.Members(), func(m raft.Member) bool { return m.Leader && m.ID == last.c.Name }) {
		w.ok(kept.api().TransferLeader(ctx, &adminv1.NameRequest{Name: first.c.Name}))
	}
	w.held.Lock()
	release := sync.OnceFunc(w.held.Unlock)
	defer release()
	w.lagging = last
	late := w.newTenant("late")
	report("a member lags, and knows none of the records", late, last)
	release()
	w.lagging = nil
	late.takeLeases()
	settle(w.members...)
	late.awaitPods(w.members...)
	report("it has caught up", late, w.members...)

	w.ok(kept.api().RemoveMember(ctx, &adminv1.NameRequest{Name: last.c.Name}))
	rest := w.members[:2]
	settle(rest...)
	report("remove the member", kept, rest...)

	trust := adminv1.NewTrustClient(w.socket)
	for _, kind := range []string{"x509", "jwt"} {
		w.ok(trust.PrepareAuthority(ctx, &adminv1.AuthorityRequest{Kind: kind}))
		w.ok(trust.ActivateAuthority(ctx, &adminv1.AuthorityRequest{Kind: kind, Force: true}))
		w.ok(trust.TaintAuthority(ctx, &adminv1.AuthorityRequest{Kind: kind, Force: true}))
	}
	settle(rest...)
	report("also taint the authorities", kept, rest...)
	for _, kind := range []string{"x509", "jwt"} {
		w.ok(trust.RevokeAuthority(ctx, &adminv1.AuthorityRequest{Kind: kind, Force: true}))
	}
	until(t, "the new authority signs", func() bool { return first.server.Ready() == nil })
	w.brokersAgent = kept.attest()
	settle(rest...)
	report("also revoke them", kept, rest...)

	const file = "testdata/doors.txt"
	if *update {
		w.must(os.WriteFile(file, []byte(out.String()), 0o644))
	}
	want, err := os.ReadFile(file)
	w.must(err)
	wantSections := strings.Split(string(want), "\n\n")
	for i, got := range strings.Split(out.String(), "\n\n") {
		if i >= len(wantSections) || got != wantSections[i] {
			t.Errorf("%s differs from:\n%s", file, got)
		}
	}
}

// survey returns, for each credential, the doors that admit it. It names the members if they disagree.
func (x *tenant) survey(members []*testMember) (lines []string) {
	answers := make([][]string, len(x.credentials))
	var g errgroup.Group
	g.SetLimit(len(x.credentials))
	for i, c := range x.credentials {
		answers[i] = make([]string, len(members))
		for j, m := range members {
			g.Go(func() error { answers[i][j] = x.admitting(m, c); return nil })
		}
	}
	_ = g.Wait() // none fails
	for _, ofMembers := range answers {
		lines = append(lines, strings.Join(slices.Compact(ofMembers), " | another member: "))
	}
	return lines
}

// admitting shows a credential at every door of a member. Most requests are faulty on purpose, so that they change
// nothing, and an answer about that fault shows that the caller was admitted.
func (x *tenant) admitting(m *testMember, c *credential) string {
	ctx, cancel := context.WithTimeout(x.t.Context(), time.Minute)
	defer cancel()
	admin, peer := x.dial(m, c.cert, api.ALPNAdmin), x.dial(m, c.cert, "h2")
	defer admin.Close()
	defer peer.Close()
	doors := []struct {
		name string
		try  func() error
	}{
		{"read", func() error {
			return errOf(adminv1.NewLoggingClient(admin).GetLogLevel(ctx, &adminv1.GetLogLevelRequest{}))
		}},
		{"change", func() error { return errOf(adminv1.NewMintClient(admin).MintJWT(ctx, &adminv1.MintJWTRequest{})) }},
		{"downstream", func() error {
			return errOf(downstreamv1.NewDownstreamClient(peer).Sign(ctx, &downstreamv1.SignRequest{}))
		}},
		{"agent", func() error { return errOf(nodev1.NewNodeClient(peer).Renew(ctx, &nodev1.RenewRequest{})) }},
		{"member", func() error {
			return errOf(memberv1.NewMemberClient(peer).Keyring(ctx, &memberv1.KeyringRequest{}))
		}},
		{"issuance", func() error {
			return errOf(workloadv1.NewWorkloadClient(peer).IssueJWT(ctx, &workloadv1.IssueJWTRequest{
				Evidence: &workloadv1.Evidence{Token: c.podToken}, Audience: []string{"a"},
			}))
		}},
		{"broker", func() error { return x.askAboutBroker(ctx, m, c) }},
		{"vault", func() error { return x.askVault(m, c.cert, c.bearer, "auth/token/lookup-self", "") }},
		{"login", func() error { return x.askVault(m, nil, "", "auth/any/login", loginBody(c.podToken)) }},
		{"lease", func() error {
			if x.leaseStands(m, c.lease) {
				return nil
			}
			return errRefused
		}},
	}
	answers := make([]string, len(doors))
	var wg sync.WaitGroup
	for i, d := range doors {
		// An agent shows its workloads' evidence, and without a certificate there is no connection for admins.
		needsToken := d.name == "issuance" || d.name == "login"
		if (needsToken && c.podToken == "") || (i < 2 && c.cert == nil) {
			continue
		}
		wg.Go(func() { answers[i] = x.awaitVerdict(ctx, m, d.name, d.try) })
	}
	wg.Wait()
	if admitted := strings.Fields(strings.Join(answers, " ")); len(admitted) > 0 {
		return strings.Join(admitted, " ")
	}
	return "-"
}

func (x *tenant) askVault(m *testMember, cert *tls.Certificate, token, path, body string) error {
	switch code, _, _ := x.vault(m, cert, token, path, body); code {
	case http.StatusOK:
		return nil
	case http.StatusServiceUnavailable:
		return api.ToStatus(identity.ErrUnavailable)
	}
	return errRefused
}

// checkVaultTokensGiveNoSVID logs in with tokens of the agents' own account, which puts them into the cache that the
// ports share. It then shows them for node attestation, and through an agent. The survey cannot try the former,
// because an attestation changes the agent's record.
func (x *tenant) checkVaultTokensGiveNoSVID() {
	x.ok(x.api().CreateEntry(x.t.Context(), &adminv1.Entry{
		SpiffeId: tenantID(x.name, "agent"), Selectors: []string{"k8s:cluster:" + x.watched.name, "k8s:sa:agent"},
	}))
	conn := x.dial(x.members[0], x.agent, "h2")
	defer conn.Close()

	for kind, token := range map[string]string{
		"a further audience": x.watched.accountToken("agent", "vault", true),
		"no pod":             x.watched.accountToken("agent", "countersign", false),
	} {
		x.loggedIn(kind, token)
		if _, err := x.attestWith(token); status.Code(err) != codes.Unauthenticated {
			x.t.Errorf("attestation with a token for %s: %v, want a rejection", kind, err)
		}
		_, err := workloadv1.NewWorkloadClient(conn).IssueJWT(x.t.Context(),
			&workloadv1.IssueJWTRequest{Evidence: &workloadv1.Evidence{Token: token}, Audience: []string{"a"}})
		if status.Code(err) != codes.Unauthenticated {
			x.t.Errorf("an agent's request with a token for %s: %v, want a rejection", kind, err)
		}
	}
}

// awaitVerdict tries a door again while the member says that it cannot tell, as a client does. On a busy machine that
// answer is correct: a member waits only two seconds for the leader before it denies a new credential, and it loads
// its token verifiers after it has applied a write. The first admission or denial counts, and so does the first answer
// of the member that lags on purpose.
func (w *doorWorld) awaitVerdict(ctx context.Context, m *testMember, door string, try func() error) string {
	// After MaxLag, a doubt that the member should never have had would also end in a denial.
	ctx, cancel := context.WithTimeout(ctx, authn.MaxLag/4)
	defer cancel()
	for {
		err := try()
		answer := describeAnswer(door, err)
		if answer != door+"?" || m == w.lagging || !retry.Sleep(ctx, 250*time.Millisecond) {
			return answer
		}
		w.t.Logf("asking %s again at the door %q after: %v", m.c.Name, door, err)
	}
}

// askAboutBroker asks as an agent does whose Broker API was shown the SVID.
func (x *tenant) askAboutBroker(ctx context.Context, m *testMember, c *credential) error {
	if c.cert == nil || c.cert.Leaf == nil || strings.Contains(c.cert.Leaf.URIs[0].Path, identity.ReservedPath) {
		return errRefused // no agent's configuration allows it
	}
	conn := x.dial(m, x.brokersAgent, "h2")
	defer conn.Close()
	stream, err := nodev1.NewBrokersClient(conn).WatchBroker(ctx,
		&nodev1.WatchBrokerRequest{Leaf: c.cert.Certificate[0], Issuer: c.cert.Certificate[1]})
	if err != nil {
		return err
	}
	verdict, err := stream.Recv()
	if verdict.GetRefusal() != nil {
		return api.ToStatus(api.ErrorFromWire(verdict.GetRefusal()))
	}
	return err
}

var errRefused = status.Error(codes.PermissionDenied, "")

func errOf(_ any, err error) error { return err }

func describeAnswer(door string, err error) string {
	switch s := status.Convert(err); {
	case s.Code() == codes.OK, s.Code() == codes.InvalidArgument, s.Code() == codes.FailedPrecondition:
		return door
	case s.Code() == codes.PermissionDenied, s.Code() == codes.Unauthenticated:
		return ""
	case s.Code() == codes.Unavailable && strings.Contains(s.Message(), identity.ErrUnavailable.Error()):
		return door + "?"
	case s.Code() == codes.Unavailable:
		return "" // gRPC's own error: the member has closed the connection at its handshake
	}
	return fmt.Sprintf("%s(%v)", door, err)
}
