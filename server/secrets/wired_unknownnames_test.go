package secrets_test

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestDeniesCountForUnknownNames(t *testing.T) {
	w := world.NewSecretsWorld(t)
	entry := func(path string, selectors ...string) *adminv1.Entry {
		return w.CreateEntry(t, &adminv1.Entry{
			SpiffeId: world.SecretsTD + path, Selectors: append(selectors, "agent:id:"+w.Node.ID),
		})
	}
	contractors := entry("/contractors", "unix:group:contractors")
	entry("/interns", "unix:supplementary_group:interns", "unix:path:/bin/sh")
	entry("/user/{unix:user}", "unix:gid:7")
	entry("/staff", "unix:group:staff")
	entry("/guests", "unix:supplementary_gid:99")
	for _, policy := range []string{
		"shop/a /contractors read,list deny", "shop/b /interns read deny", "shop/c /user/temp read deny",
		"shop/d /contractors write deny", "pay/ /staff read", "shop/d /guests read deny",
	} {
		w.Policy(policy)
	}
	names := []string{"shop/a", "shop/b", "shop/c", "shop/d", "pay/a"}
	for _, name := range names[1:] {
		w.Put(name, 0)
	}

	expect := func(selectors, want string) {
		t.Helper()
		evidence := world.UIDEvidence(1)
		evidence.Selectors = append(evidence.Selectors, strings.Fields(selectors)...)
		var got []string
		for _, name := range names {
			resp, err := w.Broker.ReadSecret(t.Context(),
				&secretv1.ReadSecretRequest{Evidence: evidence, Get: &secretv1.GetRequest{Name: name}})
			w.State.Must(err)
			if codes.Code(resp.Refused.GetCode()) != codes.PermissionDenied {
				got = append(got, name)
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("a process with %q may read %q, want %q", selectors, got, want)
		}

		list, err := w.Broker.ListSecretNames(t.Context(),
			&secretv1.ListSecretNamesRequest{Evidence: evidence, List: &secretv1.ListRequest{Prefix: "shop/"}})
		w.State.Must(err)
		if slices.Contains(list.Names, "shop/a") != slices.Contains(got, "shop/a") {
			t.Errorf("a process with %q lists %q, want shop/a only if it may read that", selectors, list.Names)
		}
	}
	const all = "shop/a shop/b shop/c shop/d"
	expect("", all)
	expect("unix:group:staff unix:user:?", all+" pay/a")
	expect("unix:group:?", "shop/b shop/c shop/d")
	expect("unix:supplementary_group:? unix:path:/bin/app", all)
	expect("unix:supplementary_group:? unix:supplementary_group:a unix:path:/bin/sh", "shop/a shop/c shop/d")
	expect("unix:gid:7 unix:user:?", "shop/a shop/b shop/d")
	expect("unix:gid:7 unix:user:ann unix:supplementary_group:?", all)
	expect("unix:supplementary_group:(omitted)", "shop/a shop/b shop/c")
	expect("unix:supplementary_group:(omitted) unix:path:/bin/sh", "shop/a shop/c")

	w.State.Must(servertest.ErrOf(w.Admin(t).DeleteEntry(world.Accepting(t.Context(), "id-changed"),
		&adminv1.NameRequest{Name: contractors.Id})))
	expect("unix:group:?", all)
}

// The SVIDs of a process without a name do not change with such an entry, so only this stream makes its agent ask.
func TestWatcherWithUnknownNameHearsOfDenies(t *testing.T) {
	w := world.NewSecretsWorld(t)
	stream, err := w.Broker.Changes(servertest.Context(t))
	w.State.Must(err)
	evidence := world.UIDEvidence(1)
	evidence.Selectors = append(evidence.Selectors, "unix:group:?")
	expect := func(after string, want codes.Code) {
		t.Helper()
		told, err := stream.Recv()
		if err != nil || !slices.Equal(told.Names, []string{"shop/a"}) {
			t.Fatalf("after %s, the agent was told %v, %v, want shop/a", after, told, err)
		}
		resp, err := w.Broker.ReadSecret(t.Context(),
			&secretv1.ReadSecretRequest{Evidence: evidence, Get: &secretv1.GetRequest{Name: "shop/a"}})
		if err != nil || codes.Code(resp.Refused.GetCode()) != want {
			t.Fatalf("after %s, the refusal is %v, %v, want %v", after, resp.GetRefused(), err, want)
		}
	}
	entry := func(path, group string) *adminv1.Entry {
		return w.CreateEntry(t, &adminv1.Entry{
			SpiffeId: world.SecretsTD + path, Selectors: []string{"agent:id:" + w.Node.ID, "unix:group:" + group},
		})
	}
	entry("/interns", "interns")
	w.State.Must(stream.Send(&secretv1.ChangesRequest{Watch: []string{"shop/a"}}))
	expect("the watch", codes.OK)

	w.Policy("shop/ /contractors read deny")
	expect("a deny without an entry", codes.OK)
	contractors := entry("/contractors", "contractors")
	expect("an entry for the denied ID", codes.PermissionDenied)
	w.State.Must(servertest.ErrOf(w.Admin(t).DeleteEntry(world.Accepting(t.Context(), "id-changed"),
		&adminv1.NameRequest{Name: contractors.Id})))
	expect("that entry's deletion", codes.OK)
	w.Policy("shop/ /interns read deny")
	expect("a deny for an existing entry", codes.PermissionDenied)
}
