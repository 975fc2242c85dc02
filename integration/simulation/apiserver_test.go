package simulation

import (
	"crypto/tls"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/testing/simnet"
)

// apiServer stands in for that of a Kubernetes cluster with the pods. Members reach it with their real client.
type apiServer struct {
	tokenIssuer
	ip, kubeconfig string

	mu       sync.Mutex // requests come out of turn
	running  []podObject
	events   []string // for watches; the one at index i has the revision i+1
	changed  retry.Broadcast
	rejected map[string]bool // by the pod's UID
	limit    *rate.Limiter   // of TokenReviews; nil: none
}

// podObject is one life of a pod.
type podObject struct {
	pod
	name, uid, node, token string
}

func (w *world) newAPIServer() *apiServer {
	s := &apiServer{
		tokenIssuer: tokenIssuer{w, reviewedCluster, w.newKey()}, ip: w.newAddress(), rejected: map[string]bool{},
	}

	template := newCATemplate(s.name, time.Now().Add(-year), time.Now().Add(year))
	template.IPAddresses = []net.IP{net.ParseIP(s.ip)}
	certificate := w.sign(template, w.newKey(), nil)
	server := &http.Server{Handler: s, ErrorLog: log.New(io.Discard, "", 0)}
	go server.Serve(tls.NewListener(w.net.Listen(s.ip).ListenPort(443),
		&tls.Config{Certificates: []tls.Certificate{*certificate}}))

	root := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate.Leaf.Raw})
	s.kubeconfig = w.writeFile(filepath.Join(w.dir, "kubeconfig"), fmt.Appendf(nil, `
current-context: c
contexts: [{name: c, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: 'https://%s', certificate-authority-data: %s}}]
users: [{name: u, user: {token: t}}]
`, s.ip, base64.StdEncoding.EncodeToString(root)))
	return s
}

func (s *apiServer) registration() *adminv1.KubeCluster {
	return &adminv1.KubeCluster{
		Name: s.name, Issuer: s.url(), Audience: "countersign", Jwks: s.jwks(), Kubeconfig: s.kubeconfig,
		TokenReview: true,
	}
}

func (s *apiServer) locked(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// create adds a pod, and gives it a new UID and its token.
func (s *apiServer) create(p *podObject) {
	s.locked(func() { p.uid = fmt.Sprint(p.name, "-", len(s.events)) })
	p.token = s.boundToken(p.account, p.name, p.uid, p.node)
	s.locked(func() {
		s.running = append(s.running, *p)
		s.addEvent("ADDED", *p)
	})
}

func (s *apiServer) delete(p podObject) {
	s.locked(func() {
		s.running = slices.DeleteFunc(s.running, func(other podObject) bool { return other == p })
		s.addEvent("DELETED", p)
	})
}

func (s *apiServer) addEvent(kind string, p podObject) {
	s.events = append(s.events, fmt.Sprintf(`{"type": %q, "object": %s}`, kind, p.metadata(len(s.events)+1)))
	s.changed.Notify()
}

func (p podObject) metadata(revision int) string {
	tier := "back"
	if p.labelled {
		tier = "front"
	}
	return fmt.Sprintf(`{"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": {
		"namespace": "shop", "name": %q, "uid": %q, "resourceVersion": "%d", "labels": {"tier": %q}}}`,
		p.name, p.uid, revision, tier)
}

func (s *apiServer) ServeHTTP(out http.ResponseWriter, r *http.Request) {
	out.Header().Set("Content-Type", "application/json")
	switch {
	case strings.HasSuffix(r.URL.Path, "/tokenreviews"):
		s.review(out, r)
	case !strings.HasSuffix(r.URL.Path, "/pods"):
		http.NotFound(out, r)
	case r.URL.Query().Has("watch"):
		s.watchPods(out, r)
	default:
		s.listPods(out, r.URL.Query().Get("fieldSelector"))
	}
}

func (s *apiServer) review(out http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	status, throttled := "{}", false
	s.locked(func() {
		throttled = s.limit != nil && !s.limit.Allow()
		for _, p := range s.running {
			if strings.Contains(string(body), p.token) && !s.rejected[p.uid] {
				status = fmt.Sprintf(`{"authenticated": true, "audiences": ["countersign"], "user": {
					"username": "system:serviceaccount:shop:%[2]s", "extra": {
					"%[1]s/pod-name": [%[3]q], "%[1]s/pod-uid": [%[4]q],
					"%[1]s/node-name": [%[5]q], "%[1]s/node-uid": [%[5]q]}}}`,
					"authentication.kubernetes.io", p.account, p.name, p.uid, p.node)
			}
		}
	})

	if throttled {
		out.Header().Set("Retry-After", "1")
		http.Error(out, "Too many requests, please try again later.", http.StatusTooManyRequests)
		return
	}
	fmt.Fprintf(out, `{"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "status": %s}`, status)
}

func (s *apiServer) listPods(out io.Writer, fields string) {
	var items []string
	var revision int
	s.locked(func() {
		revision = len(s.events)
		for _, p := range s.running {
			if !strings.Contains(fields, "metadata.name=") || strings.Contains(fields, "metadata.name="+p.name+",") {
				items = append(items, p.metadata(revision))
			}
		}
	})
	fmt.Fprintf(out, `{"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadataList",
		"metadata": {"resourceVersion": "%d"}, "items": [%s]}`, revision, strings.Join(items, ","))
}

func (s *apiServer) watchPods(out http.ResponseWriter, r *http.Request) {
	seen, _ := strconv.Atoi(r.URL.Query().Get("resourceVersion"))
	for {
		changed := s.changed.Changed()
		var events []string
		s.locked(func() { events, seen = s.events[seen:], len(s.events) })
		for _, event := range events {
			fmt.Fprintln(out, event)
		}
		http.NewResponseController(out).Flush()

		select {
		case <-changed:
		case <-r.Context().Done():
			return
		}
	}
}

// failFor cuts members off from the API server. Their packets are either lost or rejected.
func (s *apiServer) failFor(hosts []*host, drop bool) (undo func()) {
	var rules []func()
	for _, h := range hosts {
		s.w.notef("%s loses the API server (silently: %t)", h.name, drop)
		rules = append(rules, s.w.net.Add(simnet.Rule{From: h.ip, To: s.ip, Drop: drop, Reject: !drop}))
	}
	if !drop {
		s.w.net.Reset(s.ip, simnet.Incoming, 1)
	}
	return all(rules...)
}
