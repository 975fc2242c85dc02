package controller

import (
	"errors"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const (
	withdrawn     = " " + string(identity.Withdrawn)
	byLabel       = `spiffe://example.org/{{ index .PodMeta.Labels "app" }}`
	newPodsInShop = "/ns/{k8s:ns}/sa/{k8s:sa} k8s:ns:shop" + withdrawn // keeps the default ID from them
	inRedTeam     = `, namespaceSelector: {matchLabels: {team: red}}`
)

// denyDB makes the member refuse any other ID for an entry that gives /db, as it does if a deny names that ID.
func (w *spireWorld) denyDB() {
	const denied = "spiffe://example.org/db"
	w.member.sideEffect = func(record any) bool {
		e := record.(*adminv1.Entry)
		return w.member.entries[e.Id].GetSpiffeId() == denied && e.SpiffeId != denied
	}
}

func (w *spireWorld) setSpec(o *unstructured.Unstructured, field, value string) {
	w.t.Helper()
	if err := unstructured.SetNestedField(o.Object, value, "spec", field); err != nil {
		w.t.Fatal(err)
	}
	w.update(o)
}

func TestEditedTemplateKeepsDenies(t *testing.T) {
	const pods = " k8s:ns:shop k8s:pod-label:app:db"
	for name, c := range map[string]struct {
		end  func(*spireWorld, *unstructured.Unstructured)
		want []string
	}{
		"accepted": {
			func(w *spireWorld, o *unstructured.Unstructured) { accept(o, "id-changed"); w.update(o) },
			[]string{"/new" + pods},
		},
		"deny deleted": {
			func(w *spireWorld, _ *unstructured.Unstructured) { w.member.sideEffect = nil }, []string{"/new" + pods},
		},
		"edited back": {
			func(w *spireWorld, o *unstructured.Unstructured) {
				w.setSpec(o, "spiffeIDTemplate", "spiffe://example.org/db")
			},
			[]string{"/db" + pods},
		},
		"resource deleted": {func(w *spireWorld, o *unstructured.Unstructured) { w.delete(o) }, nil},
	} {
		t.Run(name, func(t *testing.T) {
			w := newSPIREWorld(t)
			w.denyDB()
			o := w.add(kindSPIFFEID, "db",
				`spiffeIDTemplate: "spiffe://example.org/db", podSelector: {matchLabels: {app: db}}`+inRedTeam)
			w.has("/db" + pods)

			w.setSpec(o, "spiffeIDTemplate", "spiffe://example.org/new")
			if said := w.has("/db" + pods + withdrawn); !strings.Contains(said, "a deny is lifted") {
				t.Errorf("events = %s, want the refusal", said)
			}
			if result, err := w.r.Reconcile(t.Context(), requestFor("shop")); err != nil || result.RequeueAfter == 0 {
				t.Errorf("the result is %+v (%v), want another attempt later", result, err)
			}
			w.restart()
			w.has("/db" + pods + withdrawn)

			c.end(w, o)
			w.has(c.want...)
		})
	}
}

func TestRefusedTemplateOutlastsItsPods(t *testing.T) {
	w := newSPIREWorld(t)
	w.denyDB()
	w.delete(spirePod("shop", "web-1", "", nil))
	o := w.add(kindSPIFFEID, "apps", "spiffeIDTemplate: '"+byLabel+"'"+inRedTeam)
	w.has("/db k8s:ns:shop k8s:pod-uid:db-1")

	const tombstone = "/db k8s:ns:shop k8s:pod-uid:db-1" + withdrawn
	w.setSpec(o, "spiffeIDTemplate", byLabel+"/v2")
	w.has(tombstone, newPodsInShop)
	w.delete(spirePod("shop", "db-1", "", nil))
	w.has(tombstone, newPodsInShop)

	// A pod that would get nothing from the resource has its default ID, once the controller has seen it.
	w.create(spirePod("shop", "db-3", "db", map[string]string{"app": "db"}))
	w.create(spirePod("shop", "unlabelled", "db", nil))
	w.restart()
	w.settle()
	w.has(tombstone, newPodsInShop, "/ns/{k8s:ns}/sa/{k8s:sa} k8s:ns:shop k8s:pod-uid:unlabelled"+withdrawn)

	w.member.sideEffect = nil
	w.has("/db/v2 k8s:ns:shop k8s:pod-uid:db-3")
}

// refuseTemplate has the members refuse a new ID for the pod db-1, which has an entry of its own.
func (w *spireWorld) refuseTemplate(moreSpec string) (_ *unstructured.Unstructured, tombstone string) {
	w.denyDB()
	w.delete(spirePod("shop", "web-1", "", nil))
	o := w.add(kindSPIFFEID, "apps", "spiffeIDTemplate: '"+byLabel+"'"+inRedTeam+moreSpec)
	w.settle()
	w.setSpec(o, "spiffeIDTemplate", byLabel+"/v2")
	w.settle()
	return o, "/db k8s:ns:shop k8s:pod-uid:db-1" + withdrawn
}

func TestPlaceholdersEndWithTheRefusal(t *testing.T) {
	const pod = " k8s:ns:shop k8s:pod-uid:db-2"
	for name, c := range map[string]struct {
		end  func(*spireWorld, *unstructured.Unstructured)
		want []string
	}{
		"accepted": {
			func(w *spireWorld, o *unstructured.Unstructured) { accept(o, "id-changed"); w.update(o) },
			[]string{"/db/v2" + pod},
		},
		"edited back": {
			func(w *spireWorld, o *unstructured.Unstructured) { w.setSpec(o, "spiffeIDTemplate", byLabel) },
			[]string{"/db" + pod},
		},
		"resource deleted": {func(w *spireWorld, o *unstructured.Unstructured) { w.delete(o) }, nil},
	} {
		t.Run(name, func(t *testing.T) {
			w := newSPIREWorld(t)
			o, tombstone := w.refuseTemplate(", hint: " + placeholderHint) // which makes no tombstone a placeholder
			w.delete(spirePod("shop", "db-1", "", nil))
			w.create(spirePod("shop", "db-2", "db", map[string]string{"app": "db"}))
			w.has(tombstone, newPodsInShop)

			c.end(w, o)
			w.restart()
			w.has(c.want...)
		})
	}
}

func TestFailedPlaceholderIsReported(t *testing.T) {
	w := newSPIREWorld(t)
	_, tombstone := w.refuseTemplate("")
	w.create(spirePod("shop", "unlabelled", "db", nil))

	w.member.denied = identity.ErrDenied
	if _, err := w.r.Reconcile(t.Context(), requestFor("shop")); !errors.Is(err, identity.ErrDenied) {
		t.Errorf("err = %v, want the failure, because the pod still lacks its default ID", err)
	}
	w.member.denied = nil
	w.has(tombstone, newPodsInShop, "/ns/{k8s:ns}/sa/{k8s:sa} k8s:ns:shop k8s:pod-uid:unlabelled"+withdrawn)
}

func TestEntryThatOutlastsItsResourceIsReported(t *testing.T) {
	w := newSPIREWorld(t)
	var reported error
	w.ids.cfg.Report = func(_ string, err error) { reported = err }
	o := w.add(kindSPIFFEID, "db", `spiffeIDTemplate: "spiffe://example.org/db"`+inRedTeam)
	w.has("/db k8s:ns:shop")

	w.member.sideEffect, w.member.refusesDeletions = func(any) bool { return true }, true
	w.delete(o)
	w.has("/db k8s:ns:shop")
	if want := "`countersign entry delete " + w.only().Id + "`"; reported == nil ||
		!strings.Contains(reported.Error(), want) {
		t.Errorf("the controller reports %v, want it to advise %s", reported, want)
	}

	w.member.sideEffect = nil
	w.has()
	if reported != nil {
		t.Errorf("the controller still reports %v, although the entry is gone", reported)
	}
}

// A template that reads a label asks for the ID to follow that label.
func TestRelabelledPodGetsItsNewID(t *testing.T) {
	w := newSPIREWorld(t)
	w.denyDB()
	w.add(kindSPIFFEID, "apps", "spiffeIDTemplate: '"+byLabel+"'"+inRedTeam)
	const web = "/web k8s:ns:shop k8s:pod-uid:web-1"
	w.has("/db k8s:ns:shop k8s:pod-uid:db-1", web)

	w.delete(spirePod("shop", "db-1", "", nil))
	w.create(spirePod("shop", "db-1", "db", map[string]string{"app": "cache"}))
	w.has("/cache k8s:ns:shop k8s:pod-uid:db-1", web)
}

func TestEditedStaticIDKeepsDenies(t *testing.T) {
	w := newSPIREWorld(t)
	w.denyDB()
	o := w.add(kindStatic, "db",
		`spiffeID: "spiffe://example.org/db", parentID: "spiffe://example.org/db", selectors: ["unix:uid:7"]`)
	w.has("/db agent:label:role:db unix:uid:7")

	w.setSpec(o, "spiffeID", "spiffe://example.org/new")
	if said := w.has("/db agent:label:role:db" + withdrawn + " unix:uid:7"); !strings.Contains(said, "deny is lifted") {
		t.Errorf("events = %s, want the refusal", said)
	}

	accept(o, "id-changed")
	w.update(o)
	w.has("/new agent:label:role:db unix:uid:7")
}
