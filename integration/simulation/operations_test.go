package simulation

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/rulefile"
)

// operation makes a random call of one method, and tells the model what that changes.
type operation struct {
	weight   int
	generate func(*admin)
}

// operations has a generator for each changing call of server/calls/rpc's table, except those in notGenerated.
var operations = map[string]operation{
	adminv1.Admin_CreateEntry_FullMethodName: {8, func(a *admin) {
		a.change(a.newEntry(a.someWorkload()))
	}},
	adminv1.Admin_UpdateEntry_FullMethodName: {5, updateEntry},
	adminv1.Admin_DeleteEntry_FullMethodName: {4, func(a *admin) {
		if e := a.someEntry(); e != nil {
			a.change(&adminv1.NameRequest{Name: e.Id}, facts{a.w.factOfEntry(e): ""})
		}
	}},
	adminv1.Manifests_Apply_FullMethodName: {3, apply},

	adminv1.Admin_BanAgent_FullMethodName: {1, func(a *admin) {
		n := oneOf(a.rand, a.w.nodes...)
		a.change(&adminv1.NameRequest{Name: n.id}, facts{nodeFact(n.name): banned})
	}},
	adminv1.Admin_EvictAgent_FullMethodName: {3, func(a *admin) {
		n := oneOf(a.rand, a.w.nodes...)
		a.change(&adminv1.NameRequest{Name: n.id, Banned: true}, facts{nodeFact(n.name): evicted})
	}},
	adminv1.Admin_CreateToken_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.CreateTokenRequest{Purpose: identity.JoinAgent, Name: "spare"}, nil)
	}},
	adminv1.JoinTokens_RevokeJoinToken_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.RevokeJoinTokenRequest{Name: "spare"}, nil)
	}},
	adminv1.Providers_AddProvider_FullMethodName: {2, func(a *admin) {
		req, fact := a.someProvider()
		a.change(req, facts{fact: present})
	}},
	adminv1.Providers_DeleteProvider_FullMethodName: {1, func(a *admin) {
		req, fact := a.someProvider()
		a.change(&adminv1.ProviderRequest{Name: req.Provider.Name}, facts{fact: ""})
	}},
	adminv1.Roles_PutRoleBinding_FullMethodName: {3, bindRole},
	adminv1.Roles_DeleteRoleBinding_FullMethodName: {2, func(a *admin) {
		a.change(&adminv1.DeleteRoleBindingRequest{Name: bindingName}, facts{bindingFact: ""})
	}},
	adminv1.Admin_AddKubeCluster_FullMethodName: {2, func(a *admin) {
		a.change(a.w.kubeCluster(), facts{kubeFact: present})
	}},
	adminv1.Admin_DeleteKubeCluster_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.NameRequest{Name: a.w.issuers.kube.name}, facts{kubeFact: ""})
	}},
	adminv1.Mint_MintX509_FullMethodName: {1, mintX509},
	adminv1.Mint_MintJWT_FullMethodName:  {1, mintJWT},

	adminv1.Intentions_CreateIntention_FullMethodName: {4, func(a *admin) {
		r := a.newRule()
		a.change(&adminv1.PutIntentionRequest{Intention: r}, facts{factOfRule(r): present})
	}},
	adminv1.Intentions_UpdateIntention_FullMethodName: {2, func(a *admin) {
		if old, r := a.someRule(), a.newRule(); old != nil {
			r.Id = old.Id
			a.change(&adminv1.PutIntentionRequest{Intention: r}, moved(factOfRule(old), factOfRule(r), present))
		}
	}},
	adminv1.Intentions_DeleteIntention_FullMethodName: {3, func(a *admin) {
		if r := a.someRule(); r != nil {
			a.change(&adminv1.IntentionRequest{Id: r.Id}, facts{factOfRule(r): ""})
		}
	}},

	adminv1.Secrets_PutSecret_FullMethodName: {3, func(a *admin) {
		name, value := near(a, teamSecret, secretNames...), fmt.Sprint("value-", a.rand.Uint32())
		a.change(&secretv1.PutRequest{Name: name, Value: []byte(value)}, facts{secretFact(name): value})
	}},
	adminv1.Secrets_DestroySecret_FullMethodName: {1, func(a *admin) {
		name := near(a, teamSecret, secretNames...)
		a.change(&adminv1.DestroySecretRequest{Name: name}, facts{secretFact(name): ""})
	}},
	adminv1.Secrets_SetSecretPolicy_FullMethodName: {3, func(a *admin) {
		p, effect := a.newPolicy(), oneOf(a.rand, allow, allow, allow, deny)
		p.Can, p.Deny = []string{"read"}, effect == deny
		a.change(p, facts{policyFact(p.Prefix, p.Id): effect})
	}},
	adminv1.Secrets_DeleteSecretPolicy_FullMethodName: {3, func(a *admin) {
		p := a.newPolicy()
		a.change(p, facts{policyFact(p.Prefix, p.Id): ""})
	}},
	adminv1.Transit_CreateTransitKey_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.CreateTransitKeyRequest{Name: "k", Type: "aes256-gcm"}, facts{"transit k": present})
	}},
	adminv1.Transit_RotateTransitKey_FullMethodName: {1, send(&adminv1.TransitKeyRequest{Name: "k"})},
	adminv1.Transit_UpdateTransitKey_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.UpdateTransitKeyRequest{Name: "k", MinVersion: 1 + a.rand.Uint32N(2)}, nil)
	}},
	adminv1.Transit_DeleteTransitKey_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.TransitKeyRequest{Name: "k"}, facts{"transit k": ""})
	}},

	adminv1.Databases_AddDatabase_FullMethodName:    {3, addDatabase},
	adminv1.Databases_RotateDatabase_FullMethodName: {2, send(&adminv1.DatabaseRequest{Name: databaseName})},
	adminv1.Databases_ResumeDatabase_FullMethodName: {1, send(&adminv1.DatabaseRequest{
		Name: databaseName, EndUnknown: true,
	})},
	adminv1.Databases_DeleteDatabase_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.DeleteDatabaseRequest{Name: databaseName}, facts{secretFact(databaseSecret): ""})
	}},

	adminv1.ACME_CreateACMEAccount_FullMethodName: {2, createAccount},
	adminv1.ACME_UpdateACMEAccount_FullMethodName: {1, func(a *admin) { a.change(a.newAccount(), nil) }},
	adminv1.ACME_RekeyACMEAccount_FullMethodName:  {2, rekeyAccount},
	adminv1.ACME_RemoveACMEClient_FullMethodName:  {1, removeClient},
	adminv1.ACME_DeleteACMEAccount_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.DeleteACMEAccountRequest{Name: accountName}, a.w.withoutClients(facts{accountFact: ""}))
	}},

	adminv1.Revocations_CreateRevocation_FullMethodName: {5, revoke},
	adminv1.Revocations_DeleteRevocation_FullMethodName: {2, deleteRevocation},

	adminv1.Scopes_CreateScope_FullMethodName: {1, putScope},
	adminv1.Scopes_UpdateScope_FullMethodName: {1, putScope},
	adminv1.Scopes_DeleteScope_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.ScopeRequest{Name: teamScope}, facts{scopeFact: ""})
	}},

	adminv1.Trust_Rotate_FullMethodName: {6, rotate},
	adminv1.Trust_ChangeRotation_FullMethodName: {1, func(a *admin) {
		a.w.trouble.force()
		soon := durationpb.New(10 * time.Second)
		a.change(&adminv1.ChangeRotationRequest{Kind: a.kind(), AckDeadline: soon, UseDeadline: soon}, nil)
	}},
	adminv1.Trust_Rollback_FullMethodName: {1, func(a *admin) {
		a.w.rolledBack, a.w.pins = time.Now(), nil
		a.changeTrust(&adminv1.RollbackRequest{Kind: a.kind()})
	}},
	adminv1.Trust_PrepareAuthority_FullMethodName:  {1, stepAuthority},
	adminv1.Trust_ActivateAuthority_FullMethodName: {2, stepAuthority},
	adminv1.Trust_TaintAuthority_FullMethodName:    {2, stepAuthority},
	adminv1.Trust_RevokeAuthority_FullMethodName:   {2, stepAuthority},

	adminv1.Federation_CreateFederation_FullMethodName: {2, federate},
	adminv1.Federation_UpdateFederation_FullMethodName: {1, federate},
	adminv1.Federation_DeleteFederation_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.DeleteFederationRequest{TrustDomain: partnerDomain}, facts{federationFact: ""})
	}},
	adminv1.Federation_RefreshFederation_FullMethodName: {1, send(&adminv1.NameRequest{Name: partnerDomain})},

	adminv1.Admin_RemoveMember_FullMethodName: {1, func(a *admin) {
		if h := oneOf(a.rand, a.w.home.members...); a.w.trouble.damage(h) {
			h.lost = true
			a.change(&adminv1.NameRequest{Name: h.name}, nil)
		}
	}},
	adminv1.Admin_TransferLeader_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.NameRequest{Name: oneOf(a.rand, a.w.home.members...).name}, nil)
	}},
	adminv1.Upgrades_FinishUpgrade_FullMethodName:  {1, send(&adminv1.FinishUpgradeRequest{})},
	adminv1.Admin_RotateSeal_FullMethodName:        {1, stream},
	adminv1.Admin_RewrapSeal_FullMethodName:        {1, stream},
	adminv1.Admin_DropSeal_FullMethodName:          {1, send(&adminv1.Empty{})},
	adminv1.Admin_SaveBackup_FullMethodName:        {1, stream},
	adminv1.Anchors_AcknowledgeLoss_FullMethodName: {1, acknowledgeLoss},
	adminv1.Timekeeping_ConfirmTime_FullMethodName: {1, func(a *admin) {
		a.change(&adminv1.ConfirmTimeRequest{Date: time.Now().UTC().Format(time.DateOnly)}, nil)
	}},
	adminv1.BackupReceipts_ConfirmBackup_FullMethodName: {1, send(&adminv1.ConfirmBackupRequest{Revision: 1})},
	adminv1.BackupKeys_SetBackupKey_FullMethodName: {1, func(a *admin) {
		key := bytes.Repeat([]byte{byte(a.rand.IntN(3))}, 32)
		a.change(&adminv1.SetBackupKeyRequest{Key: key, Replace: true}, nil)
	}},

	adminv1.Logging_SetLogLevel_FullMethodName: {1, send(&adminv1.SetLogLevelRequest{
		Level: "debug", Duration: durationpb.New(10 * time.Second),
	})},
}

const needsSPIRE = "it needs a SPIRE server; the stand-in, internal/testing/spiretest, listens on a real port"

// notGenerated says why a changing call has no generator.
var notGenerated = map[string]string{
	adminv1.Migrations_StartMigration_FullMethodName:  needsSPIRE,
	adminv1.Migrations_FinishMigration_FullMethodName: needsSPIRE,
	adminv1.Migrations_AbortMigration_FullMethodName:  needsSPIRE,

	adminv1.Trust_AllowRoot_FullMethodName: "it needs a company's root, which random schedules do not have",

	adminv1.BackupKeys_SaveBackupWithKey_FullMethodName: "every simulated member has backup.key, and refuses the call",
}

// admin makes one operation, on the socket of one member.
type admin struct {
	w      *world
	at     *host
	rand   *rand.Rand
	method string
	team   grpc.ClientConnInterface // if set, the team's admin makes the change, over this connection
}

func (a *admin) conn() grpc.ClientConnInterface {
	if a.team != nil {
		return a.team
	}
	return a.at
}

func (w *world) newAdmin(at *host, seed uint64) *admin {
	return &admin{w: w, at: at, rand: rand.New(rand.NewPCG(seed, 0))}
}

// occupyAdmin waits until no operation is under way, and lets none begin until it is released.
func (w *world) occupyAdmin() (release func()) {
	for w.adminBusy {
		w.sleep(100 * time.Millisecond)
	}
	w.adminBusy = true
	return func() { w.adminBusy = false }
}

func (w *world) operate(s step) {
	defer w.occupyAdmin()()
	a := w.newAdmin(w.home.members[s.Victim], s.Seed)
	if o, ok := podOperations[s.Name]; ok && w.plan.Pods && s.Seed%4 != 0 {
		a.method = s.Name
		o.generate(a)
		return
	}
	if w.plan.has(scopes) && isForTeam(s) {
		if hangUp := a.joinTeam(); hangUp != nil {
			defer hangUp()
		}
	}
	a.generate(s.Name)
}

func (a *admin) generate(method string) {
	a.method = method
	operations[method].generate(a)
}

var errInDoubt = errors.New("an earlier write may yet take effect")

// record makes a call that changes facts, and tells the model its outcome. It leaves a fact alone while that is in
// doubt, because nothing orders the two writes.
func (a *admin) record(req any, changes facts, call func() error) error {
	w := a.w
	if slices.ContainsFunc(slices.Collect(maps.Keys(changes)), w.model.inDoubt) {
		return errInDoubt
	}
	write, p := w.model.begin(changes, time.Now()), period{from: w.trouble.horizon(0)}
	endStep, refused := w.beginStep(), false
	err := call()
	what, by := req, ""
	if len(changes) > 0 {
		what = changes
	}
	if a.team != nil {
		if by = " by the team's admin"; err == nil {
			w.check(scoped, a.checkScope(req, changes, p))
		}
	}
	outcome := "done"
	switch status.Code(err) {
	case codes.OK:
		write.acknowledge(time.Now())
		w.seen[shortName(a.method)]++
	case codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.FailedPrecondition, codes.PermissionDenied:
		write.refuse()
		outcome, refused = "refused: "+status.Convert(err).Message(), true
	default:
		outcome = "unknown: " + err.Error()
		w.lostAnswer = w.lostAnswer || len(changes) > 0
	}
	endStep(refused)
	w.notef("%s%s at %s %.700s: %.200s", shortName(a.method), by, a.at.name,
		strings.ReplaceAll(fmt.Sprint(what), "spiffe://"+homeDomain, ""), outcome)
	return err
}

// change sends the request, and ignores the content of the response.
func (a *admin) change(req any, changes facts) error { return a.call(req, &emptypb.Empty{}, changes) }

func (a *admin) call(req, res any, changes facts) error {
	return a.record(req, changes, func() error { return a.conn().Invoke(acceptingAll(), a.method, req, res) })
}

// acceptingAll returns the context of an admin's call. Random changes often have side effects, and the model follows
// whatever they open. A member leaves out an accepted warning, so the one that checkStranded needs is not accepted.
func acceptingAll() context.Context {
	names := slices.DeleteFunc(rulefile.WarningNames(), func(name string) bool { return name == "scope-strands" })
	return callmeta.Accept(background, callmeta.ByFlag, strings.Join(names, ","))
}

// exchange sends one request on a stream, and returns the responses.
func exchange[Response any](w *world, conn grpc.ClientConnInterface, method string,
	req any) (all []*Response, err error) {
	ctx, cancel := context.WithTimeout(acceptingAll(), callTimeout)
	defer cancel()
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return nil, err
	}
	w.outside(func() {
		s.SendMsg(req) // RecvMsg reports its error
		s.CloseSend()
		for res := new(Response); err == nil; res = new(Response) {
			if err = s.RecvMsg(res); err == nil {
				all = append(all, res)
			}
		}
	})
	if errors.Is(err, io.EOF) {
		return all, nil
	}
	return all, err
}

// send is the generator of a constant request that changes no fact.
func send(req any) func(*admin) { return func(a *admin) { a.change(req, nil) } }

// stream is the generator of a streaming call without arguments that changes no fact.
func stream(a *admin) {
	a.record("", nil, func() error {
		_, err := exchange[emptypb.Empty](a.w, a.conn(), a.method, &adminv1.Empty{})
		return err
	})
}

// moved are the changes by which one record takes the place of another, or of itself.
func moved(from, to, value string) facts {
	changes := facts{from: ""}
	changes[to] = value
	return changes
}

func (a *admin) newEntry(x *workload) (*adminv1.Entry, facts) {
	e := &adminv1.Entry{SpiffeId: a.someID(), Selectors: x.selectors}
	switch {
	case e.SpiffeId == adminID && a.rand.IntN(3) > 0 && x.node != nil && x.node.certificate != nil:
		e.AdminRole = "operator"
	case a.rand.IntN(2) == 0 && a.w.partner != nil:
		e.FederatesWith = []string{partnerDomain}
	}
	return e, facts{a.w.factOfEntry(e): valueOfEntry(e)}
}

func (w *world) workloadOf(e *adminv1.Entry) *workload {
	i := slices.IndexFunc(w.workloads, func(x *workload) bool {
		return slices.Equal(x.selectors, slices.Sorted(slices.Values(e.Selectors)))
	})
	if i < 0 {
		w.check(noLostWrite, fmt.Errorf("nobody has created the entry %v", e))
	}
	return w.workloads[i]
}

func (w *world) factOfEntry(e *adminv1.Entry) string {
	return entryFact(w.workloadOf(e).name, e.SpiffeId)
}

func valueOfEntry(e *adminv1.Entry) string {
	switch {
	case e.AdminRole != "":
		return powerful
	case len(e.FederatesWith) > 0:
		return federated
	}
	return present
}

// someEntry returns nil if there is none, or no answer.
func (a *admin) someEntry() *adminv1.Entry {
	entries, _ := a.at.entries()
	return pick(a, entries, a.w.factOfEntry)
}

// entries returns those of w.workloads.
func (h *host) entries() ([]*adminv1.Entry, error) {
	res, err := h.admin().ListEntries(background, &adminv1.ListRequest{})
	return slices.DeleteFunc(res.GetEntries(), func(e *adminv1.Entry) bool {
		return e.SpiffeId == teamAdminID || e.SpiffeId == siteID || isPodEntry(e)
	}), err
}

// pick chooses by the records' facts, because their IDs are random.
func pick[T any](a *admin, records []*T, fact func(*T) string) *T {
	if len(records) == 0 {
		return nil
	}
	slices.SortFunc(records, func(a, b *T) int { return strings.Compare(fact(a), fact(b)) })
	id := a.someID()
	about := slices.DeleteFunc(slices.Clone(records), func(r *T) bool { return strings.Fields(fact(r))[2] != id })
	if len(about) > 0 {
		records = about
	}
	return oneOf(a.rand, records...)
}

// near prefers one choice, so that operations follow up on each other. The team's admin prefers it more, so that most
// of its calls lie within its scope or just outside.
func near[T any](a *admin, likely T, all ...T) T {
	if n := a.rand.IntN(4); n < 2 || n == 2 && a.team != nil {
		return likely
	}
	return oneOf(a.rand, all...)
}

func (a *admin) someID() string {
	if a.team != nil {
		return near(a, ids[0], ids...)
	}
	return near(a, a.w.plan.Favourite, ids...)
}

func (a *admin) someWorkload() *workload {
	if a.team != nil {
		return near(a, oneOf(a.rand, a.w.nodes[0].workloads...), a.w.workloads...)
	}
	a.w.lastTouched = near(a, a.w.lastTouched, a.w.workloads...)
	return a.w.lastTouched
}

// updateEntry renames an entry, gives it to another workload, or changes only what it grants.
func updateEntry(a *admin) {
	old := a.someEntry()
	if old == nil {
		return
	}
	e, _ := a.newEntry(near(a, a.w.workloadOf(old), a.w.workloads...))
	if e.Id = old.Id; e.AdminRole == "" {
		e.SpiffeId = oneOf(a.rand, old.SpiffeId, e.SpiffeId)
	}
	a.change(e, moved(a.w.factOfEntry(old), a.w.factOfEntry(e), valueOfEntry(e)))
}

// apply writes an entry, an intention and a policy in one transaction.
func apply(a *admin) {
	e, changes := a.newEntry(a.someWorkload())
	r, p := a.newRule(), a.newPolicy()
	changes[factOfRule(r)], changes[policyFact(p.Prefix, p.Id)] = present, allow
	a.applyRecords(&adminv1.ApplyOptions{IgnoreOwners: true}, changes,
		entryRecord(e),
		manifestRecord("intentions", map[string]any{"from": r.From, "to": r.To, "action": r.Action}),
		manifestRecord("secret_policies", map[string]any{"prefix": p.Prefix, "id": p.Id, "can": []string{"read"}}))
}

func entryRecord(e *adminv1.Entry) *adminv1.ManifestRecord {
	return manifestRecord("entries", map[string]any{
		"spiffe_id": e.SpiffeId, "selectors": e.Selectors, "admin_role": e.AdminRole, "federates_with": e.FederatesWith,
	})
}

func manifestRecord(kind string, fields map[string]any) *adminv1.ManifestRecord {
	raw, _ := json.Marshal(fields)
	return &adminv1.ManifestRecord{Kind: kind, Json: raw, Place: kind}
}

func (a *admin) applyRecords(o *adminv1.ApplyOptions, changes facts, records ...*adminv1.ManifestRecord) error {
	o.Records = uint32(len(records))
	return a.record(len(records), changes, func() error {
		all, err := exchange[adminv1.ApplyResponse](a.w, a.conn(), a.method,
			&adminv1.ApplyRequest{Options: o, Records: records})
		for _, res := range all {
			if len(res.Faults) > 0 {
				return status.Error(codes.InvalidArgument, strings.Join(res.Faults, "; "))
			}
		}
		return err
	})
}

func (a *admin) newRule() *meshv1.Intention {
	return &meshv1.Intention{
		From: oneOf(a.rand, patterns...), To: a.someID(), Action: oneOf(a.rand, allow, allow, deny),
	}
}

func factOfRule(r *meshv1.Intention) string { return ruleFact(r.From, r.To, r.Action) }

func (a *admin) someRule() *meshv1.Intention {
	res, _ := adminv1.NewIntentionsClient(a.at).ListIntentions(background, &adminv1.ListIntentionsRequest{})
	return pick(a, res.GetIntentions(), factOfRule)
}

func (a *admin) newPolicy() *adminv1.SecretPolicy {
	likely := oneOf(a.rand, prefixes...)
	if a.team != nil {
		likely = teamSecret
	} else if a.w.database != nil {
		likely = databasePrefix
	}
	return &adminv1.SecretPolicy{Prefix: near(a, likely, prefixes...), Id: oneOf(a.rand, patterns...)}
}

func mintX509(a *admin) {
	key, res, id := a.w.newKey(), &adminv1.MintX509Response{}, a.someID()
	if a.call(&adminv1.MintX509Request{SpiffeId: id, PublicKey: a.w.publicKey(key)}, res, nil) == nil {
		a.w.stealSVID(nil, a.w.certificate(key, res.Chain...))
	}
}

func mintJWT(a *admin) {
	res, id := &adminv1.MintJWTResponse{}, a.someID()
	if a.call(&adminv1.MintJWTRequest{SpiffeId: id, Audience: []string{vaultAudience}}, res, nil) == nil {
		a.w.stealJWT(nil, id, res.Token, res.ExpiresAt.AsTime())
	}
}

func (a *admin) kind() string { return oneOf(a.rand, "x509", "x509", "jwt") }

// changeTrust also publishes the new roots, for agents that start without a state.
func (a *admin) changeTrust(req any) {
	a.w.trouble.trustChanged = true
	if a.change(req, nil) == nil {
		a.w.home.readBundle()
	}
}

func rotate(a *admin) {
	req := &adminv1.RotateRequest{Kind: a.kind(), Taint: a.rand.IntN(3) == 0}
	if p := a.w.partner; p != nil && a.rand.IntN(4) == 0 {
		a.at, a.w.partnerRotates = p.members[0], true
		a.change(req, nil)
		return
	}
	if a.rand.IntN(6) == 0 { // countersign authority taint --now
		if req.Compromised = a.activeAuthority(req.Kind); req.Compromised != "" {
			if _, err := a.taintNow(req); err == nil {
				_ = a.w.home.readBundle() // the recovery reads it again
			}
			return
		}
	}
	a.w.trouble.tainted = a.w.trouble.tainted || req.Taint
	a.changeTrust(req)
}

// activeAuthority returns "" if there is no answer.
func (a *admin) activeAuthority(kind string) string {
	res, _ := a.at.admin().ListAuthorities(background, &adminv1.Empty{})
	for _, authority := range res.GetAuthorities() {
		if authority.Kind == kind && authority.State == string(identity.AuthorityActive) {
			return authority.Id
		}
	}
	return ""
}

func stepAuthority(a *admin) {
	req := &adminv1.AuthorityRequest{Kind: a.kind(), Force: a.rand.IntN(3) == 0}
	if req.Force {
		a.w.trouble.force()
	}
	a.w.trouble.tainted = a.w.trouble.tainted || a.method == adminv1.Trust_TaintAuthority_FullMethodName
	a.changeTrust(req)
}

func federate(a *admin) {
	if p := a.w.partner; p != nil {
		a.change(p.invitation(), facts{federationFact: present})
	}
}
