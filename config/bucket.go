package config

import (
	"fmt"
	"net"
	"net/url"
	"path"
	"regexp"
	"strings"
)

// Bucket is a place in S3: s3://NAME/PREFIX?endpoint=https://HOST&region=REGION.
type Bucket struct {
	Name     string
	Prefix   string // without slashes at its ends; empty: none
	Endpoint string // https://HOST[:PORT], or http
	Region   string
	query    string
}

const bucketScheme = "s3://"

// defaultRegion is the region that servers other than Amazon's assume.
const defaultRegion = "us-east-1"

var (
	bucketName   = regexp.MustCompile(`^[a-z0-9][a-z0-9.-]+[a-z0-9]$`)
	bucketRegion = regexp.MustCompile(`^[a-zA-Z0-9-]+$`)
)

// IsBucket reports whether a backup location is a bucket rather than a folder.
func IsBucket(where string) bool { return strings.HasPrefix(where, bucketScheme) }

// ParseBucket reads the URL of a place in S3, or of an object there. Its errors quote nothing that could be a secret.
func ParseBucket(raw string) (Bucket, error) {
	u, err := url.Parse(raw)
	if err != nil || !IsBucket(raw) {
		return Bucket{}, fmt.Errorf("expected s3://BUCKET/PREFIX?endpoint=https://HOST&region=REGION")
	}
	if u.User != nil || u.Fragment != "" {
		return Bucket{}, fmt.Errorf(
			"the bucket URL is invalid. It must not contain credentials or a fragment (#). Put the credentials in a " +
				"file, and set backup.credentials_file to its path")
	}
	b := Bucket{Name: u.Host, Prefix: strings.Trim(u.Path, "/"), query: u.RawQuery}
	if len(b.Name) > 63 || !bucketName.MatchString(b.Name) {
		return Bucket{}, fmt.Errorf("%q is not a valid bucket name", b.Name)
	}
	if b.Prefix != "" && path.Clean("/"+b.Prefix) != "/"+b.Prefix ||
		strings.ContainsFunc(b.Prefix, func(r rune) bool { return r < ' ' || r == 0x7f }) {
		return Bucket{}, fmt.Errorf("%q is not a valid bucket prefix. Use names separated by single slashes", b.Prefix)
	}
	q, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return Bucket{}, fmt.Errorf(
			"the bucket URL has an invalid query string, expected ?endpoint=https://HOST&region=REGION")
	}
	for name, values := range q {
		switch {
		case name != "endpoint" && name != "region" && name != "insecure":
			return Bucket{}, fmt.Errorf("the bucket URL has an unknown parameter %.40q, expected endpoint, region or "+
				"insecure. For credentials, use backup.credentials_file", name)
		case len(values) > 1:
			return Bucket{}, fmt.Errorf("the bucket URL sets %s more than once", name)
		}
	}
	b.Endpoint, b.Region = q.Get("endpoint"), q.Get("region")
	switch {
	case len(b.Region) > 64 || b.Region != "" && !bucketRegion.MatchString(b.Region):
		return Bucket{}, fmt.Errorf("region %.70q is not a valid region name", b.Region)
	case b.Endpoint == "" && b.Region == "":
		return Bucket{}, fmt.Errorf(
			"the bucket URL needs region=REGION (for Amazon S3) or endpoint=https://HOST (for other services)")
	case b.Endpoint == "":
		b.Endpoint = "https://s3." + b.Region + ".amazonaws.com"
	case b.Region == "":
		b.Region = defaultRegion
	}
	return b, b.checkEndpoint(q.Get("insecure"))
}

// checkEndpoint requires TLS. Without it, an attacker on the path could hide or delete backups.
func (b Bucket) checkEndpoint(insecure string) error {
	e, err := url.Parse(b.Endpoint)
	if err != nil || e.Host == "" || e.User != nil || strings.Trim(e.Path, "/") != "" || e.RawQuery != "" ||
		e.Fragment != "" || e.Scheme != "https" && e.Scheme != "http" {
		return fmt.Errorf("the endpoint in the bucket URL must be https://HOST or https://HOST:PORT, without a path, " +
			"query or credentials")
	}
	if insecure != "" && insecure != "true" {
		return fmt.Errorf("the insecure parameter of the bucket URL must be \"true\" or omitted")
	}
	ip := net.ParseIP(e.Hostname())
	if e.Scheme == "http" && insecure == "" && e.Hostname() != "localhost" && (ip == nil || !ip.IsLoopback()) {
		return fmt.Errorf("endpoint %s must use https. You can allow http with insecure=true, but an attacker on the "+
			"network could then drop backups or return old ones", b.Endpoint)
	}
	return nil
}

// Object returns the URL of the named object under the prefix, or of the prefix itself if name is empty.
func (b Bucket) Object(name string) string {
	u := url.URL{Path: "/" + path.Join(b.Prefix, name)}
	return bucketScheme + b.Name + u.EscapedPath() + "?" + b.query
}

// Split splits an object's URL into its location and its name.
func (b Bucket) Split() (Bucket, string) {
	dir, name := path.Split(b.Prefix)
	b.Prefix = strings.Trim(dir, "/")
	return b, name
}
