package csi

import (
	"bytes"
	"crypto/tls"
	"encoding/json"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
)

func TestSocketHasIstiosName(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	r := w.request(1)
	if err := n.publish(r); err != nil {
		t.Fatal(err)
	}
	link := filepath.Join(n.folder(r), "socket")
	must(net.Dial("unix", link)).Close()
	if got := must(os.Readlink(link)); got != "agent.sock" {
		t.Errorf("the link leads to %s, want a relative path that also works in the pod", got)
	}

	// A volume that release 0.6.0 mounted has no link, and gets one at the upgrade.
	if err := errors.Join(n.stop(), os.Remove(link)); err != nil {
		t.Fatal(err)
	}
	n = w.start()
	eventually(t, "the volume is served again", func() bool { return n.d.Volumes() == 1 })
	must(net.Dial("unix", link)).Close()
}

func TestChosenNamesAndOwner(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	attributes := []string{
		"files", "true", "jwtAudiences", "a", "certFile", "tls.crt", "keyFile", "tls.key", "bundleFile", "ca.crt",
		"owner", strconv.Itoa(os.Geteuid()),
	}
	r := w.request(1, attributes...)
	if err := errors.Join(n.publish(r), n.stop()); err != nil {
		t.Fatal(err)
	}
	before := n.read(r, "tls.crt")
	w.source.set(uidOf(1), nil)
	n = w.start()
	eventually(t, "the next agent renews the files", func() bool { return n.read(r, "tls.crt") != before })
	must(tls.X509KeyPair([]byte(n.read(r, "tls.crt")), []byte(n.read(r, "tls.key"))))
	for name, want := range map[string]os.FileMode{"tls.key": 0o600, "jwt-a": 0o600, "ca.crt": 0o644} {
		if got := n.mode(r, name); got != want {
			t.Errorf("%s has mode %v, want %v", name, got, want)
		}
	}
	if _, err := os.Lstat(filepath.Join(n.folder(r), "key.pem")); err == nil {
		t.Error("key.pem exists, want only the chosen name")
	}
	for _, changed := range []string{"owner", "keyFile"} {
		wantCode(t, n.publish(w.request(1, append(attributes, changed, "54321")...)), codes.AlreadyExists)
	}

	held := filepath.Join(w.dir, "held")
	err := errors.Join(n.publish(r), os.Link(filepath.Join(n.folder(r), "..data", "tls.key"), held), n.unpublish(r))
	if err != nil {
		t.Fatal(err)
	}
	if len(bytes.Trim(must(os.ReadFile(held)), "\x00")) > 0 {
		t.Error("the key was not wiped")
	}
}

func TestFileNamesAreVisibleText(t *testing.T) {
	for name, want := range map[string]bool{
		"a": true, "bundle-a.crt": true, "a b": false, "a\ufffd": false,
		"a\u20c0": true, "a\u20c1": false, // the second came after Unicode 15
	} {
		if err := checkFileName(certAttribute, name); (err == nil) != want {
			t.Errorf("the name %q gives %v, want accepted = %t", name, err, want)
		}
	}
}

func TestBadNamesAndOwners(t *testing.T) {
	w := newWorld(t)
	n := w.start()
	rejects := func(want string, attributes ...string) {
		t.Helper()
		wantCode(t, n.publish(w.request(1, attributes...)), codes.InvalidArgument, want, attributes[0])
	}
	for _, attribute := range []string{"certFile", "keyFile", "bundleFile"} {
		for _, name := range []string{"", ".a", "..data", "../a", "a/b", "a\n", "a.next", strings.Repeat("a", 251)} {
			rejects("invalid file name", attribute, name, "files", "true")
		}
		for _, name := range []string{"agent.sock", "socket", "capture.sock", "secrets", "jwt-a", "bundle-b.pem"} {
			rejects("another name", attribute, name, "files", "true", "jwtAudiences", "a")
		}
		rejects("need files", attribute, "a")
	}
	rejects("another name", "certFile", "key.pem", "files", "true")
	rejects("another name", "keyFile", "a", "bundleFile", "a", "files", "true")
	for _, owner := range []string{"", "postgres", "-1", "0600", "1:1", "4294967295"} {
		rejects("numeric user ID", "owner", owner, "files", "true")
	}
	rejects("only to files", "owner", "999")
	w.wantNothing()
}

func TestNamesRecordFile(t *testing.T) {
	data := must(os.ReadFile("testdata/record-names.json"))
	w := must(parseRecord(data))
	if again := must(json.Marshal(record{w.version(), *w})); !bytes.Equal(again, data) {
		t.Errorf("it is written as %s, want the sample", again)
	}
	for old, bad := range map[string]string{
		`"version":5`: `"version":1`, "tls.key": "../a", "ca.crt": "socket", "999": "-1",
	} {
		if _, err := parseRecord(bytes.Replace(data, []byte(old), []byte(bad), 1)); err == nil {
			t.Errorf("a record with %s was read, want an error", bad)
		}
	}
}
