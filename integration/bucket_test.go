//go:build integration

package integration

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"countersign.io/countersign/backup/bucket"
	"countersign.io/countersign/integration/cluster"
)

const s3Key, s3Secret = "AKINTEGRATION", "the-secret-of-the-integration-test"

// s3 is SeaweedFS, a server of S3 over TLS.
type s3 struct {
	argv            []string
	dir             string
	address, caFile string
}

// newS3 prepares one that listens on an address of its own.
func newS3(t *testing.T, ip string) *s3 {
	t.Helper()
	program, err := exec.LookPath("weed")
	if err != nil {
		t.Skipf("%v: with the program of SeaweedFS on the PATH this runs against a real server of S3", err)
	}
	s := &s3{dir: t.TempDir()}
	s.caFile = filepath.Join(s.dir, "cert.pem")
	keyFile, identities := filepath.Join(s.dir, "key.pem"), filepath.Join(s.dir, "identities.json")
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), NotBefore: time.Now().Add(-time.Minute), NotAfter: time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.ParseIP(ip)},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	pkcs8, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	writeFile(t, s.caFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	writeFile(t, keyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: pkcs8}))
	writeFile(t, identities, fmt.Appendf(nil, `{"identities": [{"name": "it", "credentials": [{"accessKey": %q, "secretKey": %q}], "actions": ["Admin", "Read", "Write", "List"]}]}`, s3Key, s3Secret))
	s.argv = []string{
		program, "server", "-dir", s.dir, "-ip", ip, "-ip.bind", ip, "-filer", "-s3", "-s3.port.iceberg", "0",
		"-s3.config", identities, "-s3.cert.file", s.caFile, "-s3.key.file", keyFile, "-master.volumeSizeLimitMB", "64",
		"-volume.max", "20",
	}
	for _, name := range []string{"master", "volume", "filer", "s3"} {
		_, port, _ := net.SplitHostPort(freeAddress(t))
		_, grpc, _ := net.SplitHostPort(freeAddress(t))
		s.argv = append(s.argv, "-"+name+".port", port, "-"+name+".port.grpc", grpc)
		s.address = net.JoinHostPort(ip, port)
	}
	return s
}

// makeBucket waits for the server, and makes the bucket "backups".
func (s *s3) makeBucket(t *testing.T, dial func(ctx context.Context, network, address string) (net.Conn, error)) {
	t.Helper()
	transport, err := minio.DefaultTransport(true)
	if err != nil {
		t.Fatal(err)
	}
	transport.TLSClientConfig.RootCAs, transport.DialContext = poolOf(t, s.caFile), dial
	client, err := minio.New(s.address, &minio.Options{
		Creds: credentials.NewStaticV4(s3Key, s3Secret, ""), Secure: true, Region: "us-east-1", Transport: transport,
	})
	if err != nil {
		t.Fatal(err)
	}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(200 * time.Millisecond) {
		if err = client.MakeBucket(t.Context(), "backups", minio.MakeBucketOptions{}); err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
	}
}

func poolOf(t *testing.T, caFile string) *x509.CertPool {
	t.Helper()
	raw, err := os.ReadFile(caFile)
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(raw)
	return pool
}

// TestBackupsInS3: members make their backups in a real server's bucket, and report its refusals. A restore from the
// bucket is rehearsed and then performed.
func TestBackupsInS3(t *testing.T) {
	s := newS3(t, "127.0.0.1")
	c := &cluster.Cluster{Dir: s.dir}
	t.Cleanup(c.Close)
	if _, err := c.Start("weed", []string{"HOME=" + s.dir}, nil, s.argv...); err != nil {
		t.Fatal(err)
	}
	s.makeBucket(t, (&net.Dialer{}).DialContext)
	endpoint, caFile := "https://"+s.address, s.caFile
	largeFile(t, endpoint, caFile)
	dir := t.TempDir()
	if err := os.Chmod(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	kek := make([]byte, 32)
	rand.Read(kek)
	writeFile(t, filepath.Join(dir, "kek"), kek)
	signing := filepath.Join(dir, "credentials")
	let := func(secret string) {
		writeFile(t, signing,
			fmt.Appendf(nil, "[default]\naws_access_key_id = %s\naws_secret_access_key = %s\n", s3Key, secret))
	}
	let("a-wrong-secret")
	place := func(name string) string {
		return "s3://backups/it" + name + "?endpoint=" + endpoint + "&region=us-east-1"
	}
	w := worldOf(t, 2,
		fmt.Sprintf("backup: {dir: '%s', every: 1m, keep: 2, key: 'file:%s', credentials_file: %s, ca_file: %s}\n",
			place(""), filepath.Join(dir, "kek"), signing, caFile))
	conf := filepath.Join(w.Members[0].Dir, "server.yaml")
	w.eventually("the status says what is refused", func() error {
		said := w.admin("status", "-o", "json")
		if strings.Contains(said, "a-wrong-secret") {
			t.Fatalf("it tells the secret: %s", said)
		}
		if !strings.Contains(said, "the last scheduled backup failed") ||
			!strings.Contains(said, "SignatureDoesNotMatch") {
			return fmt.Errorf("it says %s", said)
		}
		return nil
	})
	let(s3Secret)
	w.createEntry("-s", "k8s:ns:none", "--id", "spiffe://"+trustDomain+"/kept")
	file := place("/by-hand.backup")
	w.admin("backup", "save", file, "-c", conf)
	if out, err := w.Admin(w.ctx, "backup", "save", file, "-c", conf); err == nil ||
		!strings.Contains(err.Error(), "--force") {
		t.Errorf("over another: %s, %v", out, err)
	}
	var in inspected
	parseJSON(t, w.admin("backup", "inspect", file, "-c", conf, "-o", "json"), &in)
	if in.State.Entries != 1 || !in.Header.Confirmed {
		t.Errorf("the backup has %+v", in)
	}
	for _, m := range w.Members { // each makes its own, by the credentials as they are now
		w.eventually("the scheduled backup of "+m.Name, func() error {
			log, err := os.ReadFile(filepath.Join(m.Dir, "log"))
			if err == nil && !bytes.Contains(log, []byte("scheduled backup made")) {
				err = fmt.Errorf("there is none")
			}
			return err
		})
	}
	if out := w.admin("backup", "rehearse",
		"-c", conf); !strings.Contains(out, "signed under the cluster's authority") ||
		!strings.Contains(out, place("/countersign-ca-")[:len("s3://backups/it/countersign-ca-")]) {
		t.Errorf("the rehearsal of the newest says %s", out)
	}
	for _, m := range w.Members {
		m.Kill()
	}
	first := w.Members[0]
	if err := os.Rename(filepath.Join(first.Dir, "data"), filepath.Join(first.Dir, "lost")); err != nil {
		t.Fatal(err)
	}
	if _, err := first.Admin(w.ctx, bin, "backup", "restore", file, "-c", conf); err != nil {
		t.Fatal(err)
	}
	if err := w.RestartMember(w.ctx, first); err != nil {
		t.Fatal(err)
	}
	if out := w.admin("entry", "list"); !strings.Contains(out, trustDomain+"/kept") {
		t.Errorf("the restored cluster has %s", out)
	}
}

// largeFile writes and reads a file of several parts.
func largeFile(t *testing.T, endpoint, caFile string) {
	t.Helper()
	b, err := bucket.New(bucket.Config{
		Endpoint: endpoint, Region: "us-east-1", Name: "backups", Prefix: "large/", Roots: poolOf(t, caFile),
		Key: func() (bucket.Key, error) { return bucket.Key{ID: s3Key, Secret: s3Secret}, nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	data := make([]byte, 40<<20)
	rand.Read(data)
	u, err := b.Create(t.Context(), "f", false)
	if err == nil {
		_, err = u.Write(data)
	}
	if err == nil {
		err = u.Commit()
	}
	if err != nil {
		t.Fatal(err)
	}
	left, err := b.Create(t.Context(), "left", false) // as by a crash
	if err == nil {
		_, err = left.Write(data)
	}
	if err == nil {
		err = b.Tidy(t.Context(), func(name string) bool { return name == "left" })
	}
	if err != nil {
		t.Fatal(err)
	}
	if err := left.Commit(); err == nil {
		t.Error("an upload that was given up is there")
	}
	f, err := b.Open(t.Context(), "f")
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if got, err := io.ReadAll(f); err != nil || !bytes.Equal(got, data) {
			t.Errorf("%d bytes of %d came back, %v", len(got), len(data), err)
		}
		if _, err := f.Seek(0, io.SeekStart); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.Remove(t.Context(), "f"); err != nil {
		t.Error(err)
	}
	if names, err := b.List(t.Context()); err != nil || len(names) != 0 {
		t.Errorf("left are %v, %v", names, err)
	}
}
