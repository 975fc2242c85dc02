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
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/testing/simnet"
)

// apiServer stands in for that of a Kubernetes cluster with the pods. Members reach it with their real client.
type apiServer struct {
	tokenIssuer
	ip, kubeconfig string
	tokens         map[string]string // by the pod's name; never changed
}

func (w *world) newAPIServer() *apiServer {
	s := &apiServer{
		tokenIssuer: tokenIssuer{w, reviewedCluster, w.newKey()}, ip: w.newAddress(), tokens: map[string]string{},
	}
	for _, p := range pods {
		s.tokens[p.account] = s.podToken(p.account)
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

func (s *apiServer) ServeHTTP(out http.ResponseWriter, r *http.Request) {
	out.Header().Set("Content-Type", "application/json")
	switch {
	case strings.HasSuffix(r.URL.Path, "/tokenreviews"):
		s.review(out, r)
	case r.URL.Query().Has("watch"):
		http.NewResponseController(out).Flush()
		<-r.Context().Done()
	case strings.HasSuffix(r.URL.Path, "/pods"):
		listPods(out, r.URL.Query().Get("fieldSelector"))
	default:
		http.NotFound(out, r)
	}
}

func (s *apiServer) review(out io.Writer, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	for name, token := range s.tokens {
		if strings.Contains(string(body), token) {
			fmt.Fprintf(out, `{"apiVersion": "%[1]s.k8s.io/v1", "kind": "TokenReview", "status": {"authenticated": true,
				"audiences": ["countersign"], "user": {"username": "system:serviceaccount:shop:%[2]s", "extra": {
				"%[1]s.kubernetes.io/pod-name": [%[2]q], "%[1]s.kubernetes.io/pod-uid": [%[2]q],
				"%[1]s.kubernetes.io/node-name": ["k1"], "%[1]s.kubernetes.io/node-uid": ["k1"]}}}}`,
				"authentication", name)
			return
		}
	}
	fmt.Fprint(out, `{"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "status": {}}`)
}

func listPods(out io.Writer, fields string) {
	var items []string
	for _, p := range pods {
		if strings.Contains(fields, "metadata.name=") && !strings.Contains(fields, "metadata.name="+p.account) {
			continue
		}
		tier := "back"
		if p.labelled {
			tier = "front"
		}
		items = append(items, fmt.Sprintf(`{"metadata": {"namespace": "shop", "name": %[1]q, "uid": %[1]q,
			"resourceVersion": "1", "labels": {"tier": %[2]q}}}`, p.account, tier))
	}
	fmt.Fprintf(out, `{"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadataList",
		"metadata": {"resourceVersion": "1"}, "items": [%s]}`, strings.Join(items, ","))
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
