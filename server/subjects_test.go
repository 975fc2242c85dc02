package server_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// namingFields are the fields of requests that name an object.
const namingFields = "name id ids spiffe_id from to prefix trust_domain"

// markNames gives each naming field of a message, and of the messages directly in it, a value of its own.
func markNames(m protoreflect.Message, depth int) (marks []string) {
	for i := range m.Descriptor().Fields().Len() {
		f := m.Descriptor().Fields().Get(i)
		switch mark := protoreflect.ValueOfString("<" + string(f.FullName()) + ">"); {
		case f.Name() == "bundle": // its trust domain is that of the request
		case f.Kind() == protoreflect.MessageKind && !f.IsList() && !f.IsMap() && depth > 0:
			marks = append(marks, markNames(m.Mutable(f).Message(), depth-1)...)
		case f.Kind() != protoreflect.StringKind || !slices.Contains(strings.Fields(namingFields), string(f.Name())):
		case f.IsList():
			m.Mutable(f).List().Append(mark)
			marks = append(marks, mark.String())
		default:
			m.Set(f, mark)
			marks = append(marks, mark.String())
		}
	}
	return marks
}

// A new call, or a new field that names something, fails this test until its row puts that name on record.
func TestEveryCallNamesWhatItConcerns(t *testing.T) {
	exempt := []string{
		"admin.intention_status", // a controller asks about hundreds of rules at a time
		"member.refresh_state",   // the asking member records the admin's call
	}
	w, checked := world.New(t), 0
	for _, r := range slices.Concat(world.RPCsOf(w.Services.RPC.Agents), world.RPCsOf(w.Services.RPC.Socket)) {
		row := rpc.RowOf(r.Method)
		if row.Mode == rpc.AuditChange && row.On == nil && row.Of == "" {
			t.Errorf("%s is a change, and its row says neither On nor Of", r.Method)
		}
		if r.Streaming || row.Mode == rpc.AuditNever || slices.Contains(exempt, string(row.Action)) {
			continue
		}
		name := protoreflect.FullName(strings.ReplaceAll(r.Method[1:], "/", "."))
		method, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
		w.State.Must(err)
		name = method.(protoreflect.MethodDescriptor).Input().FullName()
		input, err := protoregistry.GlobalTypes.FindMessageByName(name)
		w.State.Must(err)
		req, on := input.New(), ""
		marks := markNames(req, 1)
		if row.On != nil {
			row.On(input.New().Interface()) // it also runs for the empty message of a stranger
			on = fmt.Sprint(row.On(req.Interface()))
		}
		for _, mark := range marks {
			if checked++; !strings.Contains(on, mark) {
				t.Errorf("the record of %s does not name %s", r.Method, mark)
			}
		}
	}
	if checked < 70 {
		t.Errorf("only %d fields were checked", checked)
	}
}

// storyOf returns the actions and outcomes that audit query --on finds, without the attempts.
func storyOf(w *world.World, id string, actions ...audit.Action) (story []string) {
	f := audit.Filter{Subject: id}
	for _, action := range actions {
		for _, outcome := range []audit.Outcome{audit.OK, audit.Refused} {
			for _, e := range w.Audit.Find(action, outcome) {
				if f.Match(&audit.Record{Event: e}) {
					story = append(story, fmt.Sprint(action, " ", outcome))
				}
			}
		}
	}
	return story
}

func TestRecordsNameWhoLoses(t *testing.T) {
	const before, after, db = "spiffe://example.org/a", "spiffe://example.org/b", "spiffe://example.org/db"
	w, ctx := world.New(t).Start(t), servertest.Context(t)
	conn := w.AsConn(t, identity.AdminSecurity)
	admin, rules := adminv1.NewAdminClient(conn), adminv1.NewIntentionsClient(conn)
	must := func(_ proto.Message, err error) { t.Helper(); w.State.Must(err) }
	want := func(id, story string, actions ...audit.Action) {
		t.Helper()
		if got := strings.Join(storyOf(w, id, actions...), ", "); got != story {
			t.Errorf("of %s: got %q, want %q", id, got, story)
		}
	}

	e := w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:x"}, SpiffeId: before})
	e.SpiffeId = after
	must(admin.UpdateEntry(ctx, e))
	if _, err := w.As(t, identity.AdminReader).DeleteEntry(ctx, &adminv1.NameRequest{Name: e.Id}); err == nil {
		t.Fatal("a reader deleted the entry")
	}
	must(admin.DeleteEntry(ctx, &adminv1.NameRequest{Name: e.Id}))
	entries := []audit.Action{"admin.create_entry", "admin.update_entry", "admin.delete_entry"}
	want(before, "admin.create_entry ok, admin.update_entry ok", entries...)
	want(after, "admin.update_entry ok, admin.delete_entry ok, admin.delete_entry refused", entries...)

	rule := &meshv1.Intention{Id: "r", Action: "allow", From: before, To: db}
	must(rules.CreateIntention(ctx, &adminv1.PutIntentionRequest{Intention: rule}))
	rule.From = after
	must(rules.UpdateIntention(ctx, &adminv1.PutIntentionRequest{Intention: rule}))
	want(before, "admin.update_intention ok", "admin.update_intention")
	policy := &adminv1.SecretPolicy{Prefix: "shop/", Id: "spiffe://example.org", Can: []string{"read"}}
	must(adminv1.NewSecretsClient(conn).SetSecretPolicy(ctx, policy))
	want(before, "admin.set_secret_policy ok", "admin.set_secret_policy")

	// A pod asks for another's ID, and then loses its own with its kube cluster.
	const web = "spiffe://example.org/ns/prod/sa/web"
	w.RegisterCluster(t)
	_, err := workloadv1.NewWorkloadClient(w.Dial(t, nil)).IssueJWT(ctx, &workloadv1.IssueJWTRequest{
		Evidence: &workloadv1.Evidence{Token: w.PodToken(t, world.Pod{})}, SpiffeId: db, Audience: []string{"x"},
	})
	if err == nil {
		t.Fatal("the pod got another's token")
	}
	must(admin.DeleteKubeCluster(ctx, &adminv1.NameRequest{Name: world.Cluster}))
	want(db, "issue.jwt refused", audit.IssueJWT, "admin.delete_kube_cluster")
	want(web, "issue.jwt refused, admin.delete_kube_cluster ok", audit.IssueJWT, "admin.delete_kube_cluster")

	agent, cert := w.Agent(t, "a1", "")
	must(admin.BanAgent(ctx, &adminv1.NameRequest{Name: agent.ID}))
	if _, err := nodev1.NewNodeClient(w.Dial(t, cert)).Renew(ctx, &nodev1.RenewRequest{}); err == nil {
		t.Fatal("a banned agent was served")
	}
	if got := w.WantEvent(t, audit.RenewAgent, audit.Refused); !slices.Equal(got.Subjects, []string{agent.ID}) {
		t.Errorf("the refusal is about %q", got.Subjects)
	}
}
