package effects

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/txn"
)

const withDefault = "cluster main /ns/{k8s:ns}/sa/{k8s:sa};"

// commit judges one change as a call does, and reports whether its write ran.
func (w *world) commit(ctx context.Context, v *view.View) (written bool, _ error) {
	err := w.Commit(ctx, v, &Report{}, func(ctx context.Context) error {
		written = !txn.InTrial(ctx)
		return nil
	})
	return written, err
}

// sent returns the context in which a member sees a caller's metadata.
func sent(ctx context.Context) context.Context {
	md, _ := metadata.FromOutgoingContext(ctx)
	return metadata.NewIncomingContext(ctx, md)
}

// wantRefusal requires that a change is refused until exactly this name is accepted, or never if the name is empty.
func (w *world) wantRefusal(about any, v *view.View, name warning.Name) {
	w.t.Helper()
	ctx := w.t.Context()
	written, err := w.commit(sent(callmeta.Accept(ctx, callmeta.ByFlag, string(warning.Redundant))), v)
	if name == "" {
		if !written || err != nil {
			w.t.Errorf("%q: %v, want no refusal", about, err)
		}
		return
	}

	text := fmt.Sprint(err)
	if written || !errors.Is(err, errcode.ErrSideEffect) || !strings.HasSuffix(text, "--accept "+string(name)) ||
		strings.Contains(text, "%!") {
		w.t.Errorf("%q: written = %t, error = %v, want the refusal %s", about, written, err, name)
	}
	if written, err := w.commit(sent(callmeta.Accept(ctx, callmeta.ByFlag, string(name))), v); !written {
		w.t.Errorf("%q: %v, although %s is accepted", about, err, name)
	}
}

func records(text string) []string {
	return strings.FieldsFunc(text, func(r rune) bool { return r == ';' })
}

func TestSideEffectsAreRefused(t *testing.T) {
	const (
		web     = "entry e web k8s:ns:a,k8s:sa:b"
		denied  = withDefault + "rule d deny ns/a/sa/b db;"
		guarded = "policy pay/ web allow read guarded;"

		fallsBack = withDefault + web + "; policy pay/ web deny read; policy pay/ ns/* allow read;"
		withdrawn = "entry e web k8s:ns:a," + string(identity.Withdrawn) + ",k8s:sa:b"

		twoIDs    = web + "; entry f api k8s:ns:a,k8s:sa:b;"
		heldBack  = "policy pay/ web deny read; policy pay/ api allow read;"
		webForJob = "entry j web k8s:cluster:main,k8s:ns:ci,k8s:sa:job"
	)
	for _, row := range []struct {
		stored, change string
		refusal        warning.Name
	}{
		{denied, web, warning.DefaultIDLost},
		{denied, web + " last", warning.DefaultIDLost},
		{denied + web + " 1h", "entry f api k8s:ns:a", warning.DefaultIDLost},
		{denied + web, "entry f api k8s:ns:a", ""},
		{withDefault + web + " 1h; rule d deny ns/a/sa/b db 30m", "entry f api k8s:ns:a", ""},
		{withDefault + web + " 1h; policy pay/ ns/a/sa/b deny read", "entry f api k8s:ns:a", warning.DefaultIDLost},
		{denied, web + " first", ""},
		{denied + "rule f deny web db", web, ""},
		{denied + web + " first", web, warning.DefaultIDLost},
		{denied + web + " first; entry f api k8s:ns:a", "-entry e", ""},
		{
			denied + "entry e web k8s:ns:a first; entry f api k8s:ns:a,k8s:sa:b",
			"entry e web k8s:ns:a,k8s:sa:c first", "",
		},
		{withDefault + "policy pay/ ns/a/* deny read", web, warning.DefaultIDLost},
		{withDefault + "policy pay/ ns/a/* deny read", web + " last", ""},
		{withDefault + "policy pay/ ns/a/* allow read; rule r allow ns/a/* db", web, ""},

		{web + "; rule d deny web db", "entry e api k8s:ns:a,k8s:sa:b", warning.IDChanged},
		{web + "; rule d deny lab web", "entry e api k8s:ns:a,k8s:sa:b", warning.IDChanged},
		{web + "; policy pay/ web deny read", "entry e api k8s:ns:a,k8s:sa:b", warning.IDChanged},
		{web + "; rule d deny * db; rule r allow web lab", "entry e api k8s:ns:a,k8s:sa:b", ""},
		{denied + web + "; rule f deny web db", withdrawn, ""},
		{withdrawn + "; rule d deny web db", "entry e api k8s:ns:a,k8s:sa:b", warning.IDChanged},
		{withdrawn + "; rule d deny web db; rule f deny api db", "entry e api k8s:ns:a,k8s:sa:b", ""},
		{withdrawn + "; rule d deny web db", web, ""},

		{withDefault + web + "; rule d deny web db", web + " first", warning.DefaultIdentity},
		{withDefault + web + "; rule d deny web db", "entry f api k8s:ns:a,k8s:sa:b first", warning.DefaultIdentity},
		{denied + web + "; rule f deny web db", web + " first", ""},
		{withDefault + web + "; policy pay/ web deny read", web + " first", ""},
		{
			"entry a api k8s:ns:a,k8s:sa:c;" + web + "; rule d deny web db",
			"entry a api k8s:ns:a,k8s:sa:b", warning.DefaultIdentity,
		},
		{web + "; entry f api k8s:ns:a,k8s:sa:b; rule d deny web db", "-entry e", ""},
		{web + "; entry f api k8s:ns:a,k8s:sa:b; rule d deny web db", web + ",k8s:node-name:n", ""},

		{web, "entry e web k8s:cluster:main", warning.SelectorsWidened},
		{web, "entry e web k8s:sa:c", warning.SelectorsWidened},
		{web, "entry e web k8s:ns:a,k8s:sa:c", ""},
		{web, "entry e web k8s:ns:a", ""},
		{web + " 1h", web, warning.ExpiryExtended},
		{web + " 1h", web + " 2h", ""},
		{"rule r allow web db 1h", "rule r allow web db", warning.ExpiryExtended},
		{"rule r allow web db 80 1h", "rule r allow web db", warning.ExpiryExtended},
		{"rule r allow web db 80", "rule r allow web db", ""},
		{"rule r allow web db; rule d deny web db", "-rule d", ""},

		{"cluster main; cluster west", web, warning.AnyCluster},
		{"cluster main; cluster west", "entry e web agent:kind:kube", warning.AnyCluster},
		{"cluster main; cluster west;" + web, web + " 1h", ""},
		{"cluster main; cluster west; entry e web agent:kind:kube", web + ",agent:kind:kube", ""},

		{"policy pay/ web deny read,write", "policy pay/ web allow list", warning.DenyLifted},
		{"policy pay/ web deny read,write", "policy pay/ web deny read", warning.DenyLifted},
		{"policy pay/ web deny read; policy pay/ * allow read", "-policy pay/ web", ""},
		{"policy pay/ web allow read", "policy pay/ web allow read,write", ""},
		{guarded, "policy pay/ web allow read", warning.GuardRemoved},
		{guarded + "policy pay/ api allow read guarded", "policy pay/ web allow read", warning.GuardRemoved},
		{guarded, "-policy pay/ web", ""},
		{guarded + "secret pay/x", "-policy pay/ web", warning.GuardRemoved},
		{guarded + "secret pay/x; policy / api allow read guarded", "-policy pay/ web", ""},
		{guarded + "secret pay/x; policy pay/x api allow read guarded", "-policy pay/ web", ""},
		{guarded + "secret pay/x; secret pay/y; policy pay/x api allow read guarded", "-policy pay/ web",
			warning.GuardRemoved},

		{twoIDs + heldBack, webForJob + " reader", warning.IDChanged},
		{twoIDs + heldBack, webForJob + " downstream", warning.IDChanged},
		{twoIDs + heldBack + webForJob, webForJob + " reader", warning.IDChanged},
		{twoIDs + heldBack, webForJob, ""},
		{twoIDs + "policy pay/ web deny read", webForJob + " reader", ""},
		{twoIDs + "rule d deny web db; rule r allow api db", webForJob + " reader", warning.IDChanged},
		{
			"entry e {k8s:sa} k8s:ns:a; entry f api k8s:ns:a;" + heldBack,
			webForJob + " reader", warning.IDChanged,
		},
		{twoIDs + webForJob + " reader; rule d deny api db; rule r allow web db", "-entry j", warning.IDChanged},
		{twoIDs + webForJob + " reader; rule d deny api db", "-entry j", ""},

		{fallsBack, "-entry e", warning.IDChanged},
		{fallsBack, web + " 1h", warning.IDChanged},
		{fallsBack, web + ",k8s:node-name:n", warning.IDChanged},
		{fallsBack, withdrawn, ""},
		{
			fallsBack + "entry k api k8s:node-name:n,k8s:ns:a," + string(identity.Withdrawn) + " last",
			withdrawn, warning.IDChanged,
		},
		{fallsBack + "policy pay/ ns/a/* deny read", "-entry e", ""},
		{fallsBack + "entry f api k8s:ns:a", "-entry e", ""},
		{withDefault + web + "; policy pay/ web deny read", "-entry e", ""},
		{withDefault + withdrawn + "; rule d deny web db; rule r allow * db", "-entry e", warning.IDChanged},
		{web + "; entry f api k8s:node-name:n; rule d deny web db; rule r allow api db", "-entry e", warning.IDChanged},
	} {
		w := newWorld(t, store.Level, records(row.stored)...)
		w.wantRefusal(row, w.view(w.change(row.change)), row.refusal)
	}
}

func TestFilesThatReplaceAnIDKeepItsDenies(t *testing.T) {
	const image = "entry e web k8s:container-image:web:1,k8s:ns:a;"
	const pods, host = "entry e web k8s:ns:a,k8s:sa:b; ", "entry e web agent:label:role:a,unix:uid:7; "
	const deny = "rule d deny web db"
	for _, row := range []struct {
		stored, created string
		refused         bool
	}{
		{pods + deny, "entry f api k8s:ns:a,k8s:sa:b", true},
		{pods + deny, "entry f api k8s:ns:a", true},
		{pods + deny, "entry f api k8s:ns:a,k8s:sa:b,k8s:node-name:n", true},
		{pods + deny, "entry f api k8s:ns:a,k8s:pod-label:app:web", true},
		{pods + "policy pay/ web deny read", "entry f api k8s:ns:a", true},
		{host + deny, "entry f api agent:label:role:a,systemd:unit:web.service", true},
		{pods + deny, "entry f api k8s:ns:a; entry g web k8s:ns:a,k8s:sa:c", true},

		{pods + deny, "entry f api k8s:ns:a; rule g deny api db", false},
		{pods + "rule d deny * db", "entry f api k8s:ns:a", false},
		{pods + deny, "entry f web k8s:ns:a", false},
		{pods + deny, "entry f api k8s:ns:a,k8s:sa:c", false},
		{pods + deny, "entry f api agent:label:role:a,unix:uid:7", false},
		{host + deny, "entry f api agent:label:role:a,unix:uid:8", false},
		{image + deny, "entry f api k8s:container-image:api:1,k8s:ns:a", false},
		{image + deny, "entry f api k8s:container-image:web@sha256:0a,k8s:ns:a", true},
		{pods + "entry g api k8s:ns:a;" + deny, "entry f api k8s:ns:a,k8s:sa:b", false},
		{pods + "entry g web k8s:ns:a;" + deny, "entry f api k8s:ns:a,k8s:sa:b", false},
	} {
		w := newWorld(t, store.Level, records(row.stored)...)
		changes := []Change{w.change("-entry e")}
		for _, text := range records(row.created) {
			changes = append(changes, w.change(text))
		}

		refused := slices.ContainsFunc(w.reports(t.Context(), changes...), func(r *Report) bool {
			return slices.ContainsFunc(r.Warnings, func(x Warning) bool {
				return x.Stops() && x.Name == warning.IDChanged
			})
		})
		if refused != row.refused {
			t.Errorf("%q in place of e in %q: refused = %t, want %t", row.created, row.stored, refused, row.refused)
		}
	}
}

// A controller tries several writes before it makes them, so a trial must not refuse what the write would allow.
func TestControllerUndoesAnExpiry(t *testing.T) {
	w := newWorld(t, store.Level, "entry e web k8s:ns:a 1h")
	c := w.change("entry e web k8s:ns:a")
	c.PutEntry.ManagedBy = "workloadidentity/main/web"
	if _, err := w.commit(txn.Trial(t.Context()), w.view(c)); errors.Is(err, errcode.ErrSideEffect) {
		t.Errorf("the trial is refused: %v", err)
	}
}

func TestFurtherClusterIsRefused(t *testing.T) {
	west := view.ChangeOf(nil, &identity.KubeCluster{Name: "west", Issuer: "https://west", Audience: "countersign"})
	for stored, refusal := range map[string]warning.Name{
		"cluster main; entry e web k8s:ns:a":                   warning.SelectorsWidened,
		"cluster main; entry e web agent:kind:kube,unix:uid:7": warning.SelectorsWidened,
		"cluster main; entry e web k8s:ns:a,k8s:cluster:main":  "",
		"cluster main; entry e {k8s:cluster}/web k8s:ns:a":     "",
		"entry e web k8s:ns:a":                                 "",
	} {
		w := newWorld(t, store.Level, records(stored)...)
		w.wantRefusal(stored, view.New(w.state, west), refusal)
		if written, err := w.commit(authn.AsMember(t.Context()), view.New(w.state, west)); !written {
			t.Errorf("%s: the members cannot register their own cluster: %v", stored, err)
		}
	}
}

func TestNewDefaultIDKeepsDenies(t *testing.T) {
	for deny, refusal := range map[string]warning.Name{"ns/a/*": warning.DefaultIdentity, "*": ""} {
		w := newWorld(t, store.Level, records(withDefault+"rule d deny "+deny+" db")...)
		old, _ := w.state.KubeCluster("main")
		next := *old
		next.DefaultID = "/main" + old.DefaultID
		w.wantRefusal(deny, view.New(w.state, view.ChangeOf(old, &next)), refusal)
	}
}

func TestUpdateThatHasReadTheRecordMayDropItsExpiry(t *testing.T) {
	w := newWorld(t, store.Level, "entry e web k8s:ns:a 1h")
	c := w.change("entry e web k8s:ns:a")
	old, _ := w.state.Entry("e")
	c.PutEntry.Revision = old.Revision
	w.wantRefusal("with the revision", w.view(c), "")
}

// Allows that use up a search's limit must neither hide a deny nor refuse a change. Denies that do so refuse it.
func TestIncompleteSearchNeverAuthorizes(t *testing.T) {
	const web = "entry e web k8s:ns:a,k8s:sa:b"
	w := newWorld(t, store.Level, records(withDefault)...)
	refuses := func(with ...string) bool {
		changes := []Change{w.change(web)}
		for _, text := range with {
			changes = append(changes, w.change(text))
		}
		v := w.view(changes...)
		return slices.ContainsFunc(w.Judge(t.Context(), v)(v.Changes[0]).Warnings, Warning.Stops)
	}
	many := func(format string) (all []string) {
		for i := range maxCompared + 1 {
			all = append(all, fmt.Sprintf(format, i))
		}
		return all
	}

	for _, kind := range []struct{ allow, harmlessDeny, deny string }{
		{"rule r%d allow * a%[1]d", "rule r%d deny * a%[1]d", "rule z deny ns/a/sa/b z"},
		{"policy a%d * allow read", "policy a%d * deny read", "policy z ns/a/sa/b deny read"},
	} {
		if refuses(many(kind.allow)...) {
			t.Errorf("many of %q refuse the entry", kind.allow)
		}
		if !refuses(append(many(kind.allow), kind.deny)...) {
			t.Errorf("many of %q hide %q", kind.allow, kind.deny)
		}
		if !refuses(append(many(kind.harmlessDeny), kind.deny)...) {
			t.Errorf("many of %q hide %q", kind.harmlessDeny, kind.deny)
		}
	}
}

func TestRefusalNamesAWayThatTheCallerHas(t *testing.T) {
	w := newWorld(t, store.Level, records(withDefault+"rule d deny ns/a/* db")...)
	c := w.change("entry e web k8s:ns:a")
	c.PutEntry.ManagedBy = "workloadidentity/main/web"
	ofResource := sent(callmeta.Accept(t.Context(), callmeta.ByAnnotation))
	for way, ctx := range map[string]context.Context{
		`annotation "countersign.io/accept: default-id-lost"`: ofResource,
		`in a file with "accept: [default-id-lost]"`:          t.Context(),
	} {
		if written, err := w.commit(ctx, w.view(c)); written || !strings.Contains(fmt.Sprint(err), way) {
			t.Errorf("written = %t, error = %v, want a refusal with %s", written, err, way)
		}
	}
}
