package bucket

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

// lastRequest is a transport that connects to nothing.
type lastRequest struct{ *http.Request }

func (l *lastRequest) RoundTrip(r *http.Request) (*http.Response, error) {
	l.Request = r
	return &http.Response{StatusCode: http.StatusNoContent, Body: http.NoBody, Request: r}, nil
}

// signedFor checks Signature Version 4 as S3 does, for a request without a query.
func signedFor(r *http.Request, region string) bool {
	auth := regexp.MustCompile(`SignedHeaders=([^,]+), ?Signature=(\w+)`).
		FindStringSubmatch(r.Header.Get("Authorization"))
	canonical := r.Method + "\n" + r.URL.EscapedPath() + "\n\n"
	for name := range strings.SplitSeq(auth[1], ";") {
		value := r.Header.Get(name)
		if name == "host" {
			value = r.URL.Host
		}
		canonical += name + ":" + value + "\n"
	}
	canonical += "\n" + auth[1] + "\n" + r.Header.Get("X-Amz-Content-Sha256")
	date := r.Header.Get("X-Amz-Date")
	scope := []string{date[:8], region, "s3", "aws4_request"}
	text := fmt.Sprintf("AWS4-HMAC-SHA256\n%s\n%s\n%x", date, strings.Join(scope, "/"),
		sha256.Sum256([]byte(canonical)))
	key := []byte("AWS4" + secret)
	for _, part := range append(scope, text) {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(part))
		key = mac.Sum(nil)
	}
	return fmt.Sprintf("%x", key) == auth[2]
}

func TestAmazonsHosts(t *testing.T) {
	for _, c := range []struct{ endpoint, region, name, want string }{
		{"s3.eu-west-1.amazonaws.com", "eu-west-1", "abc", "abc.s3.eu-west-1.amazonaws.com"},
		{"s3.us-east-1.amazonaws.com", "us-east-1", "abc", "abc.s3.us-east-1.amazonaws.com"},
		{"s3.amazonaws.com", "eu-west-1", "abc", "abc.s3.eu-west-1.amazonaws.com"},
		{"s3.dualstack.eu-west-1.amazonaws.com", "eu-west-1", "abc", "abc.s3.dualstack.eu-west-1.amazonaws.com"},
		{"s3.cn-north-1.amazonaws.com", "cn-north-1", "abc", "abc.s3.cn-north-1.amazonaws.com.cn"},
		{"s3-fips.us-east-1.amazonaws.com", "us-east-2", "abc", "abc.s3-fips.us-east-1.amazonaws.com"},
		{"s3.xx-new-1.amazonaws.com", "xx-new-1", "abc", "abc.s3.xx-new-1.amazonaws.com"},
		{"s3.xx-new-1.amazonaws.com", "xx-new-1", "a.b", "s3.xx-new-1.amazonaws.com"},
		{"s3.dualstack.xx-new-1.amazonaws.com", "xx-new-1", "abc", "abc.s3.dualstack.xx-new-1.amazonaws.com"},
		{"s3.eusc-de-east-1.amazonaws.com", "eusc-de-east-1", "abc", "abc.s3.eusc-de-east-1.amazonaws.eu"},
		{"store.example", "xx-new-1", "abc", "store.example"},
	} {
		sent := &lastRequest{}
		b, err := newOver(sent, &url.URL{Scheme: "https", Host: c.endpoint}, Config{
			Region: c.region, Name: c.name, Key: func() (Key, error) { return Key{"id", secret, "session"}, nil },
		})
		if err == nil {
			err = b.Remove(t.Context(), "f")
		}
		if err != nil {
			t.Fatal(err)
		}
		if sent.URL.Host != c.want || sent.Host != c.want || !signedFor(sent.Request, c.region) {
			t.Errorf("%+v: sent to %s, with a good signature: %t", c, sent.URL.Host, signedFor(sent.Request, c.region))
		}
	}
}

func TestListingsHavePages(t *testing.T) {
	s := standin.New(t)
	b := open(t, s, standin.ID)
	names := []string{"a", "b c", "d+e", "f", "h"}
	for _, name := range names {
		s.Put("prod/"+name, []byte("x"))
		s.Put("prod/g/"+name, []byte("x"))
		u, err := b.Create(t.Context(), name, true)
		if err == nil {
			_, err = u.Write(make([]byte, 150))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	want := slices.Sorted(slices.Values(append([]string{"g/"}, names...)))
	if got, err := b.List(t.Context()); err != nil || !slices.Equal(slices.Sorted(slices.Values(got)), want) {
		t.Errorf("listed %q, %v", got, err)
	}
	if err := b.Tidy(t.Context(), func(name string) bool { return name != "a" }); err != nil || s.Unfinished() != 1 {
		t.Errorf("%d uploads are left, want 1: %v", s.Unfinished(), err)
	}
}

func completes(r *http.Request) bool {
	return r.Method == http.MethodPost && r.URL.Query().Has("uploadId")
}

func TestThrottlingAndOutagesPass(t *testing.T) {
	for _, code := range []string{"SlowDown", "InternalError"} {
		s := standin.New(t)
		var failed atomic.Bool
		s.Fault = func(r *http.Request) string {
			if completes(r) && !failed.Swap(true) {
				return code
			}
			return ""
		}
		if err := write(t, open(t, s, standin.ID), "f", make([]byte, 150), true); err != nil || len(s.Names()) != 1 {
			t.Errorf("%s: %v, there are %v", code, err, s.Names())
		}
	}
}

func TestSuccessIsNotTakenOnTrust(t *testing.T) {
	for name, c := range map[string]struct {
		size, there int
		fault       string
	}{
		"nothing is stored":                           {50, 0, "dropped"},
		"the old file stays":                          {50, 20, "dropped"},
		"the upload is gone, the old file is as long": {150, 150, "NoSuchUpload"},
	} {
		s := standin.New(t)
		if c.there > 0 {
			s.Put("prod/f", bytes.Repeat([]byte{1}, c.there))
		}
		s.Fault = func(r *http.Request) string {
			if completes(r) || r.Method == http.MethodPut && r.URL.RawQuery == "" {
				return c.fault
			}
			return ""
		}
		err := write(t, open(t, s, standin.ID), "f", make([]byte, c.size), true)
		if !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

func TestRefusalsSayWhatToDo(t *testing.T) {
	for code, says := range map[string]string{
		"PermanentRedirect": "check region=", "RequestTimeTooSkewed": "clock", "AccessDenied": "check the credentials",
	} {
		s := standin.New(t)
		s.Fault = func(*http.Request) string { return code }
		if _, err := open(t, s, standin.ID).List(t.Context()); !strings.Contains(fmt.Sprint(err), says) {
			t.Errorf("%s: got %v, want %q", code, err, says)
		}
	}
}
