package bucket

import (
	"net/http"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/signer"
)

// fallbackHost ends the host to which minio-go sends requests for a region of Amazon's that is not in its table. It has
// no setting that keeps the configured host.
const fallbackHost = ".us-east-1.amazonaws.com"

// regionalTransport sends such a request to the bucket's own region. The signature covers the host, so it signs again.
type regionalTransport struct {
	http.RoundTripper
	region string
	creds  *credentials.Credentials
}

func (t regionalTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	service, fellBack := strings.CutSuffix(r.URL.Host, fallbackHost)
	fellBack = fellBack && strings.HasSuffix("."+strings.TrimSuffix(service, ".dualstack"), ".s3")
	if !fellBack || t.region == "" || t.region == "us-east-1" {
		return t.RoundTripper.RoundTrip(r)
	}
	key, err := t.creds.GetWithContext(nil)
	if err != nil {
		return nil, err
	}
	domain := "amazonaws.com"
	switch partition, _, _ := strings.Cut(t.region, "-"); partition {
	case "cn":
		domain = "amazonaws.com.cn"
	case "eusc":
		domain = "amazonaws.eu"
	}
	r = r.Clone(r.Context())
	r.URL.Host = service + "." + t.region + "." + domain
	r.Host = r.URL.Host
	return t.RoundTripper.RoundTrip(signer.SignV4(*r, key.AccessKeyID, key.SecretAccessKey, key.SessionToken, t.region))
}
