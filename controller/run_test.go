package controller

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"k8s.io/client-go/rest"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/identity"
)

// apiServer speaks as much of the Kubernetes API, in JSON, as a controller needs: it lists, watches and patches.
type apiServer struct {
	mu         sync.Mutex
	version    int
	objects    map[string]map[string]map[string]any // by resource and name
	kinds      map[string]string
	watches    map[string]map[chan []byte]struct{}
	superseded map[string][]watchEvent
	good       map[string]struct{} // the WorkloadIdentities whose condition says so
	asked      map[string]int      // requests by method and resource
	changed    chan struct{}       // has an element after a change
}

// watchEvent is one event.
type watchEvent struct {
	version int
	raw     []byte
}

func newAPIServer() *apiServer {
	s := &apiServer{
		version: 1, objects: map[string]map[string]map[string]any{}, watches: map[string]map[chan []byte]struct{}{},
		asked: map[string]int{}, superseded: map[string][]watchEvent{}, good: map[string]struct{}{},
		changed: make(chan struct{}, 1),
		kinds:   map[string]string{"pods": "PartialObjectMetadata", "namespaces": "PartialObjectMetadata"},
	}
	for kind, plural := range plurals() {
		s.kinds[plural] = kind
	}
	for r := range s.kinds {
		s.objects[r], s.watches[r] = map[string]map[string]any{}, map[chan []byte]struct{}{}
	}
	return s
}

func groupVersion(resource string) string {
	if resource == "pods" || resource == "namespaces" {
		return "meta.k8s.io/v1"
	}
	return "countersign.io/v1alpha1"
}

// put stores an object under a new version and tells of it. The caller holds s.mu.
func (s *apiServer) put(resource, event string, o map[string]any) {
	s.version++
	m := o["metadata"].(map[string]any)
	m["resourceVersion"] = strconv.Itoa(s.version)
	name := m["name"].(string)
	finalizers, _ := m["finalizers"].([]any)
	if s.objects[resource][name] = o; m["deletionTimestamp"] != nil && len(finalizers) == 0 {
		delete(s.objects[resource], name)
		event = "DELETED"
	}
	raw, _ := json.Marshal(map[string]any{"type": event, "object": o})
	if delete(s.good, name); event != "DELETED" && bytes.Contains(raw, []byte(`"reason":"Ready"`)) {
		s.good[name] = struct{}{}
	}
	s.superseded[resource] = append(s.superseded[resource], watchEvent{s.version, raw})
	for w := range s.watches[resource] {
		w <- raw
	}
	select {
	case s.changed <- struct{}{}:
	default:
	}
}

func (s *apiServer) create(resource, name string, spec map[string]any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.put(resource, "ADDED", map[string]any{
		"apiVersion": groupVersion(resource), "kind": s.kinds[resource], "spec": spec, "metadata": map[string]any{
			"name": name, "uid": name + strconv.Itoa(s.version), "generation": 1,
			"creationTimestamp": born().Format(time.RFC3339),
		},
	})
}

// edit changes a copy, since another may be being written.
func (s *apiServer) edit(resource, name string, with map[string]any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.put(resource, "MODIFIED", merged(s.objects[resource][name], with))
}

// merged is RFC 7386's merge patch.
func merged(to, with map[string]any) map[string]any {
	out := map[string]any{}
	for k, v := range to {
		out[k] = v
	}
	for k, v := range with {
		m, ok := v.(map[string]any)
		old, _ := out[k].(map[string]any)
		switch {
		case v == nil:
			delete(out, k)
		case ok:
			out[k] = merged(old, m)
		default:
			out[k] = v
		}
	}
	return out
}

func (s *apiServer) refuse(w http.ResponseWriter, code int, reason string) {
	write(w, code, map[string]any{
		"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": reason,
	})
}

func write(w http.ResponseWriter, code int, o any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(o) // the client may be gone
}

// ServeHTTP implements http.Handler.
func (s *apiServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	path := strings.Split(strings.Trim(r.URL.Path, "/"), "/")
	switch r.URL.Path {
	case "/api":
		write(w, 200, map[string]any{"kind": "APIVersions", "versions": []string{"v1"}})
		return
	case "/apis":
		gv := map[string]any{"groupVersion": "countersign.io/v1alpha1", "version": "v1alpha1"}
		write(w, 200, map[string]any{
			"kind": "APIGroupList", "apiVersion": "v1",
			"groups": []any{map[string]any{"name": "countersign.io", "versions": []any{gv}, "preferredVersion": gv}},
		})
		return
	case "/api/v1":
		write(w, 200, map[string]any{"kind": "APIResourceList", "groupVersion": "v1", "resources": []any{
			map[string]any{"name": "pods", "kind": "Pod", "namespaced": true, "verbs": []string{"list"}},
			map[string]any{"name": "namespaces", "kind": "Namespace", "verbs": []string{"list"}},
		}})
		return
	case "/apis/countersign.io/v1alpha1":
		var all []any
		for kind, plural := range plurals() {
			all = append(all, map[string]any{"name": plural, "kind": kind, "verbs": []string{"list"}})
		}
		write(w, 200, map[string]any{
			"kind": "APIResourceList", "groupVersion": "countersign.io/v1alpha1", "resources": all,
		})
		return
	}
	if path[0] == "api" {
		path = path[2:]
	} else {
		path = path[min(3, len(path)):]
	}
	if len(path) == 0 || s.kinds[path[0]] == "" {
		s.refuse(w, http.StatusForbidden, "Forbidden")
		return
	}
	s.mu.Lock()
	s.asked[r.Method+" "+path[0]]++
	if r.Method == http.MethodGet && len(path) == 1 && r.URL.Query().Get("watch") != "" {
		s.watch(w, r, path[0]) // gives the lock back
		return
	}
	defer s.mu.Unlock()
	kind := s.kinds[path[0]]
	if len(path) == 1 {
		items := []any{}
		for _, o := range s.objects[path[0]] {
			items = append(items, o)
		}
		write(w, 200, map[string]any{
			"apiVersion": groupVersion(path[0]), "kind": kind + "List",
			"metadata": map[string]any{"resourceVersion": strconv.Itoa(s.version)}, "items": items,
		})
		return
	}
	o := s.objects[path[0]][path[1]]
	if o == nil {
		s.refuse(w, http.StatusNotFound, "NotFound")
		return
	}
	if r.Header.Get("Content-Type") == "application/json-patch+json" {
		var patch [2]struct {
			Op, Path string
			Value    any
		}
		if json.NewDecoder(r.Body).Decode(&patch) != nil || patch[1].Op != "add" || patch[1].Path != "/status" ||
			patch[0].Op != "replace" || patch[0].Path != "/metadata/resourceVersion" {
			s.refuse(w, http.StatusBadRequest, "BadRequest")
			return
		}
		if patch[0].Value != o["metadata"].(map[string]any)["resourceVersion"] {
			s.refuse(w, http.StatusConflict, "Conflict")
			return
		}
		o = merged(o, nil)
		o["status"] = patch[1].Value
		s.put(path[0], "MODIFIED", o)
	} else if r.Method == http.MethodPatch {
		var patch map[string]any
		if err := json.NewDecoder(r.Body).Decode(&patch); err != nil {
			s.refuse(w, http.StatusBadRequest, "BadRequest")
			return
		}
		if m, ok := patch["metadata"].(map[string]any); ok && m["resourceVersion"] != nil &&
			m["resourceVersion"] != o["metadata"].(map[string]any)["resourceVersion"] {
			s.refuse(w, http.StatusConflict, "Conflict")
			return
		}
		o = merged(o, patch)
		s.put(path[0], "MODIFIED", o)
	}
	write(w, 200, o)
}

// watch goes on from a version.
func (s *apiServer) watch(w http.ResponseWriter, r *http.Request, resource string) {
	from, err := strconv.Atoi(r.URL.Query().Get("resourceVersion"))
	if err != nil || r.URL.Query().Get("sendInitialEvents") != "" {
		defer s.mu.Unlock()
		s.refuse(w, http.StatusUnprocessableEntity, "Invalid")
		return
	}
	events := make(chan []byte, 200_000)
	for _, e := range s.superseded[resource] {
		if e.version > from {
			events <- e.raw
		}
	}
	s.watches[resource][events] = struct{}{}
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.watches[resource], events)
	}()
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(200)
	w.(http.Flusher).Flush()
	for {
		select {
		case <-r.Context().Done():
			return
		case raw := <-events:
			if _, err := w.Write(append(raw, '\n')); err != nil {
				return
			}
			if len(events) == 0 {
				w.(http.Flusher).Flush()
			}
		}
	}
}

// statusOf is empty for a missing resource.
func (s *apiServer) statusOf(name string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	o := s.objects["workloadidentities"][name]
	if o == nil {
		return ""
	}
	raw, _ := json.Marshal(o["status"])
	return string(raw)
}

func (s *apiServer) ready() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.good)
}

// sharedMember is a member that many ask at the same time, and that tells of its changes afterwards, as a store does.
type sharedMember struct {
	*fakeMember
	mu   sync.Mutex
	news chan identity.Change
}

func (m *sharedMember) watch(ctx context.Context, f func([]identity.Change)) error {
	f([]identity.Change{{Reset: true}})
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case c := <-m.news:
			f([]identity.Change{c})
		}
	}
}

func (m *sharedMember) ListEntries(ctx context.Context, r *adminv1.ListRequest,
	_ ...grpc.CallOption) (*adminv1.ListEntriesResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.fakeMember.ListEntries(ctx, r)
}

func (m *sharedMember) ListKubeClusters(ctx context.Context, r *adminv1.ListRequest,
	_ ...grpc.CallOption) (*adminv1.ListKubeClustersResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.fakeMember.ListKubeClusters(ctx, r)
}

func (m *sharedMember) CreateEntry(ctx context.Context, e *adminv1.Entry,
	_ ...grpc.CallOption) (*adminv1.Entry, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.fakeMember.CreateEntry(ctx, e)
}

func (m *sharedMember) UpdateEntry(ctx context.Context, e *adminv1.Entry,
	_ ...grpc.CallOption) (*adminv1.Entry, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.fakeMember.UpdateEntry(ctx, e)
}

func (m *sharedMember) DeleteEntry(ctx context.Context, r *adminv1.NameRequest,
	_ ...grpc.CallOption) (*adminv1.Empty, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.fakeMember.DeleteEntry(ctx, r)
}

func (m *sharedMember) count() (entries, asked int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.entries), m.asked
}

// TestRun: the whole controller over HTTP. Many resources are made at once, two of them for the same ID; one changes;
// one goes. With MANY=10000 there are as many, and -v says how long it took. The API server does not know Intention.
func TestRun(t *testing.T) {
	n := 300
	if s := os.Getenv("MANY"); s != "" {
		var err error
		if n, err = strconv.Atoi(s); err != nil {
			t.Fatal(err)
		}
	}
	kube := newAPIServer()
	server := httptest.NewServer(kube)
	defer server.Close()
	member := &sharedMember{fakeMember: newKubeWorld(t).member, news: make(chan identity.Change, 100_000)}
	member.tell = func(c identity.Change) { member.news <- c }
	// As after a restore into a new kube cluster, this entry has no resource. It stays.
	member.entries["orphan"] = &adminv1.Entry{
		Id: "orphan", SpiffeId: "spiffe://example.org/old", Selectors: []string{"k8s:ns:shop"},
		ManagedBy: "workloadidentity/main/gone",
	}
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() {
		done <- Run(ctx, Config{
			REST: &rest.Config{Host: server.URL}, TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"),
			Cluster: "main", Resources: true,
			Admin: member, Preview: fakePreview{member: member.fakeMember},
			Federation: &fakeFederation{member: member.fakeMember}, Watch: member.watch,
			Intentions: &fakeRules{}, ParseBundle: federation.Parse, Log: slog.New(slog.DiscardHandler),
		})
	}()
	until := func(what string, f func() bool) {
		t.Helper()
		began := time.Now()
		for limit := time.After(2 * time.Minute); !f(); {
			select {
			case <-kube.changed:
			case err := <-done:
				t.Fatalf("%s: the controller ended: %v", what, err)
			case <-limit:
				entries, _ := member.count()
				t.Fatalf("%s: not in two minutes: %d ready, %d entries", what, kube.ready(), entries)
			}
		}
		t.Logf("%s after %v", what, time.Since(began))
	}
	spec := func(i int) map[string]any {
		return map[string]any{
			"podSelector":      map[string]any{"matchLabels": map[string]any{"app": "web"}},
			"spiffeIDTemplate": fmt.Sprintf("spiffe://example.org/apps/{k8s:ns}/web-%d", i),
		}
	}
	kube.create("namespaces", "shop", nil)
	for i := range n {
		kube.create("workloadidentities", fmt.Sprintf("w%d", i), spec(i))
	}
	kube.create("workloadidentities", "x", spec(1)) // younger than w1 by its name
	until("all but one are ready", func() bool {
		return kube.ready() == n && strings.Contains(kube.statusOf("x"), `"reason":"Conflict"`)
	})
	if entries, asked := member.count(); entries != n+1 || asked > n+10 {
		t.Errorf("%d entries of %d resources, by %d requests", entries, n, asked)
	}
	patches := func() int {
		kube.mu.Lock()
		defer kube.mu.Unlock()
		return kube.asked["PATCH workloadidentities"]
	}
	if got := patches(); got > 2*(n+1)+10 {
		t.Errorf("%d patches of %d resources", got, n)
	}
	kube.edit("workloadidentities", "w0", map[string]any{"metadata": map[string]any{"generation": 2}, "spec": spec(n)})
	until("a change is made", func() bool {
		return strings.Contains(kube.statusOf("w0"), fmt.Sprintf("web-%d ", n)) ||
			strings.Contains(kube.statusOf("w0"), fmt.Sprintf("web-%d,", n))
	})
	kube.edit("workloadidentities", "w1", map[string]any{
		"metadata": map[string]any{"deletionTimestamp": born().Format(time.RFC3339)},
	})
	until("one goes, and another has its ID", func() bool {
		return kube.statusOf("w1") == "" && strings.Contains(kube.statusOf("x"), `"reason":"Ready"`)
	})
	if entries, _ := member.count(); entries != n+1 {
		t.Errorf("%d entries of %d resources", entries, n)
	}
	if got := patches(); got > 2*(n+1)+15 {
		t.Errorf("%d patches after two changes", got)
	}
	stop()
	if err := <-done; err != nil {
		t.Error(err)
	}
}
