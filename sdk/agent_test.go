package sdk_test

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"net/url"
	"os"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"

	meshv1 "countersign.io/countersign/api/mesh/v1"
)

const apiID, webID, otherID = "spiffe://example.org/api", "spiffe://example.org/web", "spiffe://example.org/other"

var quiet = slog.New(slog.DiscardHandler)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// svids come from one root, whose key ID is 01.
var svids = sync.OnceValue(func() *workload.X509SVIDResponse {
	key, ends := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), time.Now().Add(time.Hour)
	root := &x509.Certificate{
		NotAfter: ends, IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
		SubjectKeyId: []byte{1},
	}
	root.Subject.CommonName = "root"
	root = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, root, root, key.Public(), key))))
	res := &workload.X509SVIDResponse{}
	for _, id := range []string{apiID, webID, otherID} {
		leaf := &x509.Certificate{
			NotAfter: ends, KeyUsage: x509.KeyUsageDigitalSignature, URIs: []*url.URL{must(url.Parse(id))},
		}
		res.Svids = append(res.Svids, &workload.X509SVID{
			SpiffeId: id, Bundle: root.Raw, X509SvidKey: must(x509.MarshalPKCS8PrivateKey(key)),
			X509Svid: must(x509.CreateCertificate(rand.Reader, leaf, root, key.Public(), key)),
		})
	}
	return res
})

// agent serves only the standard API, unless it is given a Mesh service.
type agent struct {
	workload.UnimplementedSpiffeWorkloadAPIServer
	socket string
	stop   func()
	svids  *workload.X509SVIDResponse
}

func startAgent(mesh ...*meshService) *agent {
	dir, s := must(os.MkdirTemp("", "sdk")), grpc.NewServer()
	a := &agent{socket: "unix://" + dir + "/s", stop: func() { s.Stop(); os.RemoveAll(dir) }, svids: svids()}
	workload.RegisterSpiffeWorkloadAPIServer(s, a)
	for _, m := range mesh {
		meshv1.RegisterMeshServer(s, m)
		a.svids = cmp.Or(m.svids, a.svids)
	}
	go s.Serve(must(net.Listen("unix", dir+"/s")))
	return a
}

func (a *agent) FetchX509SVID(_ *workload.X509SVIDRequest, s workload.SpiffeWorkloadAPI_FetchX509SVIDServer) error {
	err := s.Send(a.svids)
	<-s.Context().Done()
	return err
}

type meshService struct {
	meshv1.UnimplementedMeshServer
	sets  chan *meshv1.RuleSet
	svids *workload.X509SVIDResponse // replaces the agent's usual ones; may be nil
}

func (m *meshService) WatchRules(req *meshv1.WatchRulesRequest, s meshv1.Mesh_WatchRulesServer) error {
	if !req.TakesRevocations || !req.ReadsStamps {
		return errors.New("the request lacks a flag without which an agent sends no revocations")
	}

	err := s.Send(&meshv1.RuleSet{Revoked: &meshv1.Revoked{}})
	for err == nil {
		select {
		case set := <-m.sets:
			err = s.Send(set)
		case <-s.Context().Done():
			err = s.Context().Err()
		}
	}
	return err
}

func (*meshService) Report(context.Context, *meshv1.ReportRequest) (*meshv1.ReportResponse, error) {
	return &meshv1.ReportResponse{}, nil
}
