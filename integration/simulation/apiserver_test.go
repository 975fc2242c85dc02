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

// apiServer stands in for that of a Kubernetes cluster with one pod, the one of tokenIssuer.podToken. Members reach it
// with their real client, and need its TokenReview for every SVID.
type apiServer struct {
	tokenIssuer
	ip string
}

// newAPIServer starts one, and registers its cluster.
func (w *world) newAPIServer() *apiServer {
	s := &apiServer{tokenIssuer{w, "reviewed", w.newKey()}, w.newAddress()}
	template := newCATemplate(s.name, time.Now().Add(-year), time.Now().Add(year))
	template.IPAddresses = []net.IP{net.ParseIP(s.ip)}
	certificate := w.sign(template, w.newKey(), nil)
	server := &http.Server{Handler: http.HandlerFunc(answerAsAPIServer), ErrorLog: log.New(io.Discard, "", 0)}
	go server.Serve(tls.NewListener(w.net.Listen(s.ip).ListenPort(443),
		&tls.Config{Certificates: []tls.Certificate{*certificate}}))

	root := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate.Leaf.Raw})
	kubeconfig := w.writeFile(filepath.Join(w.dir, "kubeconfig"), fmt.Appendf(nil, `
current-context: c
contexts: [{name: c, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: 'https://%s', certificate-authority-data: %s}}]
users: [{name: u, user: {token: t}}]
`, s.ip, base64.StdEncoding.EncodeToString(root)))
	_, err := w.home.intact().admin().AddKubeCluster(background, &adminv1.KubeCluster{
		Name: s.name, Issuer: s.url(), Audience: "countersign", Jwks: s.jwks(), NoDefaultId: true,
		Kubeconfig: kubeconfig, TokenReview: true,
	})
	w.must(err)
	return s
}

func answerAsAPIServer(out http.ResponseWriter, r *http.Request) {
	out.Header().Set("Content-Type", "application/json")
	switch {
	case strings.HasSuffix(r.URL.Path, "/tokenreviews"):
		fmt.Fprintf(out, `{"apiVersion": "%[1]s.k8s.io/v1", "kind": "TokenReview", "status": {"authenticated": true,
			"audiences": ["countersign"], "user": {"username": "system:serviceaccount:shop:pod", "extra": {
			"%[1]s.kubernetes.io/pod-name": ["pod"], "%[1]s.kubernetes.io/pod-uid": ["pod"],
			"%[1]s.kubernetes.io/node-name": ["k1"], "%[1]s.kubernetes.io/node-uid": ["k1"]}}}}`, "authentication")
	case r.URL.Query().Has("watch"):
		http.NewResponseController(out).Flush()
		<-r.Context().Done()
	case strings.HasSuffix(r.URL.Path, "/pods"):
		fmt.Fprint(out, `{"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadataList",
			"metadata": {"resourceVersion": "1"},
			"items": [{"metadata": {"namespace": "shop", "name": "pod", "uid": "pod", "resourceVersion": "1"}}]}`)
	default:
		http.NotFound(out, r)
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
