package member

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

// probedPair is a leader and a follower whose probes run a hundred times as often as usual.
type probedPair struct {
	t       *testing.T
	dir     string
	members []*testMember
}

func newProbedPair(t *testing.T) *probedPair {
	t.Parallel()
	return &probedPair{t: t, dir: shortDir(t)}
}

func (p *probedPair) start(prepare func(*member)) {
	more := ""
	for _, name := range []string{"leader", "follower"} {
		m := startHere(p.t, p.dir, name, more, func(m *member) {
			m.probes.Speedup, m.c.Backup.Dir = 100, ""
			keepLeader(m)
			prepare(m)
		})
		p.t.Cleanup(func() { m.stop(); <-m.done })
		p.members = append(p.members, m)
		token, err := m.adminClient(p.t).CreateToken(p.t.Context(),
			&adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
		p.must(err)
		more = "join_token_file: " + p.write(m.member, "token", []byte(token.Token)) + "\n"
	}
}

func (p *probedPair) must(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

func (p *probedPair) write(m *member, name string, content []byte) string {
	path := filepath.Join(m.testDir(), name)
	p.must(errors.Join(os.WriteFile(path+".new", content, 0o600), os.Rename(path+".new", path)))
	return path
}

func certificatesPEM(all ...*x509.Certificate) (text []byte) {
	for _, c := range all {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Raw})...)
	}
	return text
}

// want waits until both members give one warning of the check with all the words. Without words, it waits for none.
func (p *probedPair) want(check string, words ...string) {
	p.t.Helper()
	var got string
	defer func() { p.t.Logf("%s: %s", check, got) }()
	for _, m := range p.members {
		until(p.t, fmt.Sprintf("%s reports %q", m.c.Name, words), func() bool {
			got = m.findings(p.t, check)
			matches := strings.Count(got, "\n") == min(len(words), 1)
			for _, word := range words {
				matches = matches && strings.Contains(got, word)
			}
			return matches
		})
		p.must(m.member.ready())
	}
}

// wantWorking waits until each member lists a success at both members, and the check has no warning.
func (p *probedPair) wantWorking(check string, kind probe.Kind) {
	p.t.Helper()
	for _, m := range p.members {
		client := adminv1.NewCheckupClient(m.adminConn(p.t))
		until(p.t, fmt.Sprintf("%s lists %s as working", m.c.Name, kind), func() bool {
			res, err := client.Examine(p.t.Context(), &adminv1.ExamineRequest{})
			p.must(err)
			working := map[string]bool{}
			for _, d := range res.Dependencies {
				if d.Kind == string(kind) && d.State == probe.StateOK && d.LastSuccess != nil {
					working[d.MemberId] = true
				}
			}
			return len(working) == len(p.members)
		})
	}
	p.want(check)
}

// breakEach breaks and repairs a dependency on the leader, and then on the follower.
func (p *probedPair) breakEach(check string, kind probe.Kind, cause string, damage, repair func(*member)) {
	p.t.Helper()
	p.wantWorking(check, kind)
	for _, m := range p.members {
		damage(m.member)
		p.want(check, "failing on "+m.c.Name+" since", cause)
		p.wantMetric(m, 1)
		repair(m.member)
		p.wantWorking(check, kind)
		p.wantMetric(m, 0)
	}
}

// wantMetric waits too, because the metric covers all checks, and a real use can change a result at any time.
func (p *probedPair) wantMetric(m *testMember, failing int) {
	p.t.Helper()
	line := fmt.Sprintf("\ncountersign_dependencies_failing %d\n", failing)
	until(p.t, fmt.Sprintf("%s has the metric %q", m.c.Name, line), func() bool {
		return strings.Contains(scrape(p.t, m), line)
	})
}

func TestProbeOfUpstreamFiles(t *testing.T) {
	p := newProbedPair(t)
	own, other := roottest.New(t).Extended(t), roottest.New(t).Extended(t).Renamed(t)
	install := func(m *member, cert, key roottest.Root, roots ...*x509.Certificate) *config.UpstreamDisk {
		der, err := x509.MarshalPKCS8PrivateKey(key.Key)
		p.must(err)
		return &config.UpstreamDisk{
			CertFile:  p.write(m, "ca.pem", certificatesPEM(cert.Certificate)),
			KeyFile:   p.write(m, "key.pem", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})),
			RootsFile: p.write(m, "roots.pem", certificatesPEM(roots...)),
		}
	}
	both := []*x509.Certificate{own.Certificate, other.Certificate}
	p.start(func(m *member) { m.c.CA.Upstream.Disk = install(m, own, own, both...) })
	p.breakEach("issuing", probe.Upstream, "does not match the certificate",
		func(m *member) { install(m, own, other, both...) }, func(m *member) { install(m, own, own, both...) })

	leader, follower := p.members[0].member, p.members[1].member
	install(follower, own, own, own.Certificate)
	p.want("rotation", "member follower", "other roots than the leader's")
	install(follower, other, other, both...)
	p.want("rotation", "signing certificates", "(follower) signs under")
	install(leader, other, other, both...)
	p.want("rotation")

	for want, roots := range map[string][]*x509.Certificate{"<nil>": both, "does not lead to": {other.Certificate}} {
		install(follower, own, own, roots...)
		if err := CheckUpstreamFiles(t.Context(), follower.c); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("config check reports %v, want %q", err, want)
		}
	}
}

// remoteKey is a handle whose key can be disabled or replaced in its KMS.
type remoteKey struct {
	crypto.Signer
	signs atomic.Pointer[crypto.Signer]
	opens atomic.Int32
}

func (k *remoteKey) Sign(random io.Reader, digest []byte, opts crypto.SignerOpts) ([]byte, error) {
	if key := k.signs.Load(); key != nil {
		return (*key).Sign(random, digest, opts)
	}
	return nil, errors.New("the key is disabled")
}

func TestProbesOfKeys(t *testing.T) {
	p, handles := newProbedPair(t), map[*member]*remoteKey{}
	var right, wrong crypto.Signer = newKey(t), newKey(t)
	repair := func(m *member) { handles[m].signs.Store(&right) }
	p.start(func(m *member) {
		handle := &remoteKey{Signer: right}
		m.c.CA.Key, handles[m] = bareKey+"?version=1", handle
		repair(m)
		m.openKMS = func(_ context.Context, uri string, _ crypto.PublicKey) (*kmskey.Key, error) {
			handle.opens.Add(1)
			return &kmskey.Key{Signer: handle, URI: uri}, nil
		}
	})
	p.wantWorking("issuing", probe.CAKey)
	opens := &handles[p.members[1].member].opens
	opens.Store(0)
	p.breakEach("issuing", probe.CAKey, "is disabled", func(m *member) { handles[m].signs.Store(nil) }, repair)
	if opens.Load() == 0 {
		t.Error("the probes kept their client after a failure, want them to open the key again")
	}
	p.breakEach("issuing", probe.CAKey, "another key", func(m *member) { handles[m].signs.Store(&wrong) }, repair)
	p.breakEach("seal", probe.SealKey, "do not restart",
		func(m *member) { p.must(os.Rename(m.data.File("kek"), m.data.File("moved"))) },
		func(m *member) { p.must(os.Rename(m.data.File("moved"), m.data.File("kek"))) })
}

// The leader has a bucket and the follower a directory. After the first backup of each, none is due.
func TestProbesOfBackups(t *testing.T) {
	p, bucket := newProbedPair(t), standin.New(t)
	credentials := func(m *member, id string) string {
		return p.write(m, "s3", []byte("[default]\naws_access_key_id = "+id+"\naws_secret_access_key = secret\n"))
	}
	key := func(m *member) { p.write(m, "backup.key", []byte("0123456789abcdefghijklmnopqrstu\xff")) }
	move := func(m *member, from, to string) {
		p.must(os.Rename(filepath.Join(m.testDir(), from), filepath.Join(m.testDir(), to)))
	}
	p.start(func(m *member) {
		b := &m.c.Backup
		key(m)
		b.Key, b.Dir = "file:"+filepath.Join(m.testDir(), "backup.key"), filepath.Join(m.testDir(), "backups")
		p.must(os.Mkdir(b.Dir, 0o700))
		if m.c.Name == "leader" {
			b.Dir, b.CAFile = "s3://"+standin.Name+"?region=here&endpoint="+bucket.URL, bucket.CAFile
			b.CredentialsFile = credentials(m, standin.ID)
		}
	})
	for _, m := range p.members {
		until(t, m.c.Name+" has made a backup", func() bool { return m.backups.Covered() > 0 })
	}
	p.breakEach("backups", probe.Backup, "backup.key", func(m *member) { p.write(m, "backup.key", nil) }, key)
	p.breakEach("backups", probe.Backup, "backups", func(m *member) {
		credentials(m, "DELETED")
		move(m, "backups", "unmounted")
		p.write(m, "backups", nil)
	}, func(m *member) {
		credentials(m, standin.ID)
		p.must(os.Remove(filepath.Join(m.testDir(), "backups")))
		move(m, "unmounted", "backups")
	})

	move(p.members[1].member, "backups", "unmounted")
	p.want("backups", "failing on follower since", "is missing")
	if names := bucket.Names(); len(names) != 1 || exists(p.members[1].c.Backup.Dir) {
		t.Errorf("the bucket has %q, want the probes to create nothing there or on the disk", names)
	}
}

// startCollector accepts and discards whatever arrives over TLS.
func startCollector(t *testing.T, certificates []tls.Certificate) (address string) {
	l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: certificates})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go func() {
				defer conn.Close()
				io.Copy(io.Discard, conn)
			}()
		}
	}()
	return l.Addr().String()
}

func TestProbesOfPartnersAndTheCollector(t *testing.T) {
	p := newProbedPair(t)
	bundle, err := federation.Marshal(&identity.Bundle{X509: [][]byte{roottest.New(t).Extended(t).Raw}}, time.Hour)
	p.must(err)
	partner := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.Write(bundle) }))
	t.Cleanup(partner.Close)
	collector := startCollector(t, partner.TLS.Certificates)
	right, wrong := certificatesPEM(partner.Certificate()), certificatesPEM(roottest.New(t).Certificate)
	p.start(func(m *member) {
		m.c.Federation.WebCAFile = p.write(m, "federation", right)
		m.c.Audit.Syslog = &config.AuditSyslog{Address: collector, CAFile: p.write(m, "issuing", right)}
	})
	leader := p.members[0]
	_, err = leader.store.Writer(leader.node).PutFederation(t.Context(), time.Now(),
		identity.Federation{TrustDomain: "partner.org", URL: partner.URL, Profile: identity.ProfileWeb}, false, 0)
	p.must(err)
	for check, kind := range map[string]probe.Kind{"federation": probe.Federation, "issuing": probe.AuditCollector} {
		p.breakEach(check, kind, "certificate",
			func(m *member) { p.write(m, check, wrong) }, func(m *member) { p.write(m, check, right) })
	}
}

func TestProbesOfTokenIssuers(t *testing.T) {
	p, issuer := newProbedPair(t), idptest.New(t)
	var ahead atomic.Int64
	p.start(func(m *member) {
		m.hooks.now = func() time.Time { return wallClock().Add(time.Duration(ahead.Load())) }
	})
	w := p.members[0].store.Writer(p.members[0].node)
	p.must(errOf(w.PutProvider(t.Context(),
		identity.Provider{Name: "ci", Issuer: issuer.URL, Audience: "a", CAPEM: issuer.CA}, false)))
	p.must(errOf(w.PutKubeCluster(t.Context(), identity.KubeCluster{
		Name: "west", Issuer: "https://west.test", Audience: "a", JWKSURL: issuer.URL + "/keys", CAPEM: issuer.CA,
	}, false)))
	kinds := map[string]probe.Kind{"providers": probe.Provider, "kube-clusters": probe.KubeCluster}
	for _, fault := range []http.HandlerFunc{nil, http.NotFound, nil} {
		issuer.ServeKeys(fault)
		ahead.Add(int64(10 * time.Second)) // the last fetch is no longer recent
		for check, kind := range kinds {
			if fault == nil {
				p.wantWorking(check, kind)
			} else {
				p.want(check, "failing on follower, leader since", "HTTP 404")
			}
		}
	}
}
