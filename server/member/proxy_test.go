package member

import (
	"net"
	"os"
	"os/exec"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/mtls"
)

// TestMembersUseNoProxy: HTTPS_PROXY leads out of the network, and the other members are within.
func TestMembersUseNoProxy(t *testing.T) {
	const inner = "COUNTERSIGN_TEST_PROXY"
	if os.Getenv(inner) == "" { // the variables are read once in the life of a process
		cmd := exec.Command(os.Args[0], "-test.run=^TestMembersUseNoProxy$")
		cmd.Env = append(os.Environ(), inner+"=1")
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		return
	}
	reached := make(chan string, 8)
	listen := func(who string) string {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		go func() {
			for {
				c, err := l.Accept()
				if err != nil {
					return
				}
				reached <- who
				c.Close()
			}
		}()
		_, port, _ := net.SplitHostPort(l.Addr().String())
		return port
	}
	t.Setenv("HTTPS_PROXY", "http://127.0.0.1:"+listen("the proxy"))
	t.Setenv("NO_PROXY", "")
	t.Setenv("no_proxy", "")
	other := "0.0.0.0:" + listen("the member") // a local address that is not exempt from proxies by default

	d, f, _ := newTestFormer(t, "countersign-1", &fakeFormHome{}, other)
	if _, err := f.joinByPod(t.Context(), d, nil); err == nil {
		t.Error("joined nobody")
	}
	if who := <-reached; who != "the member" {
		t.Errorf("a member that joins calls %s", who)
	}
	td := spiffeid.RequireTrustDomainFromString("example.org")
	m := &member{td: td, tls: mtls.Config{TrustDomain: td}}
	conn, err := m.dialMember(t.Context(), identity.Member{ID: "ca-2", Address: other})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	conn.Connect()
	if who := <-reached; who != "the member" {
		t.Errorf("a member that asks another calls %s", who)
	}
}
