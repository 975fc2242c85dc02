package admin

import (
	"crypto/x509"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"countersign.io/countersign/internal/testing/cloudtest"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

// startClouds is "clouds SUBJECT". It sets $OIDC to a member's settings for a public bucket, and $STS to the URL of a
// stand-in that verifies tokens by the documents in that bucket.
func startClouds(t *testing.T, ts *testscript.TestScript, args []string) {
	s3 := standin.New(t)
	public := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("Authorization", "Credential="+standin.ID+"/")
		s3.ServeHTTP(w, r)
	}))
	t.Cleanup(public.Close)
	clouds := &cloudtest.Clouds{Issuer: public.URL + "/" + standin.Name, Subject: args[0], Roots: x509.NewCertPool()}
	clouds.Roots.AddCert(public.Certificate())
	sts := httptest.NewServer(clouds)
	t.Cleanup(sts.Close)
	key := ts.MkAbs("bucket-key")
	ts.Check(os.WriteFile(key, []byte("aws_access_key_id="+standin.ID+"\naws_secret_access_key=0123456789"), 0o600))
	ts.Setenv("STS", sts.URL)
	ts.Setenv("OIDC", "oidc: {issuer: '"+clouds.Issuer+"', publish: {bucket: 's3://"+standin.Name+"?endpoint="+s3.URL+
		"', credentials_file: "+key+", ca_file: "+s3.CAFile+"}}")
}
