//go:build integration

package mesh

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// theft is a service db behind a proxy, and a job that calls it through another. This process is the job too.
type theft struct {
	*harness.AccessWorld
	out, in *harness.ProxyProcess
}

func newTheft(t *testing.T) *theft { return theftIn(harness.NewAccessWorld(t, 1, "")) }

func theftIn(world *harness.AccessWorld) *theft {
	w := &theft{AccessWorld: world}
	w.CreateEntry(append(harness.UIDSelectors(), "--id", w.IDOf("job"))...)
	w.Rule("job", "db", "--allow")
	w.in = w.ProxyOf("db", "--inbound", w.EchoProgram(), "--id", w.IDOf("db"))
	w.out = w.ProxyOf("job", "--outbound", w.in.Address+","+w.IDOf("db"), "--id", w.IDOf("job"))
	return w
}

// steal copies the job's SVID from the present agent, and opens a connection with it.
func (w *theft) steal() (copied keptSVID, serial string, open net.Conn) {
	svid := harness.X509Of(w.T, w.Ctx, w.Node)
	copied = keep(w.AccessWorld, svid)
	copied.client.ClientSessionCache = tls.NewLRUClientSessionCache(1)
	w.Eventually("the copy gets in", func() error { return copied.call(w.in) })
	open, err := tls.Dial("tcp", w.in.Address, copied.client)
	w.Must(err)
	w.T.Cleanup(func() { open.Close() })
	w.Must(harness.EchoOn(open))
	return copied, svid.Certificates[0].SerialNumber.Text(16), open
}

func (w *theft) staysOut(copied keptSVID, when string) {
	w.T.Helper()
	if copied.call(w.in) == nil {
		w.T.Fatalf("the copy got in %s", when)
	}
}

// ownSVIDWorks waits until the agent serves this process an SVID that gets in.
func (w *theft) ownSVIDWorks() {
	w.T.Helper()
	w.Eventually("the job has a new SVID", func() error {
		svid, err := workloadapi.FetchX509SVID(w.Ctx, workloadapi.WithAddr(w.Node.Endpoint()))
		if err != nil {
			return err
		}
		return keep(w.AccessWorld, svid).call(w.in)
	})
}

func TestAccessStolenSerial(t *testing.T) {
	t.Parallel()
	w := newTheft(t)
	copied, serial, open := w.steal()
	toCopy := w.ProxyOf("web", "--outbound", copied.address+","+w.IDOf("job"), "--id", w.IDOf("web"))
	honest, fooled := w.Hold(w.out), w.Hold(toCopy)
	w.MustAdmin("revocation", "create", "--serial", serial, "--reason", "key leaked")
	w.AwaitCut(open)
	w.AwaitCut(fooled)
	w.staysOut(copied, "with its session ticket")
	w.IsRefused(toCopy, "to a server with the copy")
	w.Must(harness.EchoOn(honest))
	w.ownSVIDWorks()
	w.OnRecord("refused", w.IDOf("job"), "SVID is revoked")

	w.Eventually("the agent has saved it", func() error {
		_, err := os.Stat(filepath.Join(cluster.StateDir(w.Dir, w.Node.Name), "mesh", "revocations.json"))
		return err
	})
	w.Node.Stop()
	w.Members[0].Kill()
	w.Must(w.LaunchAgent(w.Node))
	w.in.Stop()
	w.MustStartProxy(w.in)
	w.staysOut(copied, "after restarts of agent and proxy, without a member")
	w.Eventually("the job gets in", w.out.Call)

	w.Must(w.RestartMember(w.Ctx, w.Members[0]))
	w.Eventually("the revocation is deleted", func() error {
		_, err := w.Admin(w.Ctx, "revocation", "delete", serial)
		return err
	})
	w.Eventually("the copy gets in again", func() error { return copied.call(w.in) })
}

func TestAccessStolenID(t *testing.T) {
	t.Parallel()
	w := newTheft(t)
	copied, _, open := w.steal()
	agent := workloadapi.WithAddr(w.Node.Endpoint())
	token := func() string {
		svid, err := workloadapi.FetchJWTSVID(w.Ctx, jwtsvid.Params{Audience: "db"}, agent)
		w.Must(err)
		return svid.Marshal()
	}
	stolen := token()
	w.MustAdmin("revocation", "create", "--id", w.IDOf("job"), "--reason", "key leaked")
	w.AwaitCut(open)
	w.staysOut(copied, "after the revocation")
	w.Eventually("the job gets in", w.out.Call)
	w.ownSVIDWorks()
	_, err := workloadapi.ValidateJWTSVID(w.Ctx, stolen, "db", agent)
	if !strings.Contains(fmt.Sprint(err), "revoked") {
		t.Errorf("the stolen token: %v", err)
	}
	_, err = workloadapi.ValidateJWTSVID(w.Ctx, token(), "db", agent)
	w.Must(err)

	held := w.Hold(w.out)
	w.MustAdmin("revocation", "create", "--id", w.IDOf("job"), "--block", "1h", "--reason", "again")
	w.AwaitCut(held)
	w.Eventually("the job is told why", func() error {
		_, err := workloadapi.FetchX509SVID(w.Ctx, agent)
		if !strings.Contains(fmt.Sprint(err), "is revoked") {
			return errors.Join(errors.New("no word of the block"), err)
		}
		return nil
	})
	w.IsRefused(w.out, "during the block")
	w.MustAdmin("revocation", "delete", w.IDOf("job"))
	w.Eventually("the job gets in again", w.out.Call)
}

// TestAccessStolenNode: the job runs on another node than the proxy of db.
func TestAccessStolenNode(t *testing.T) {
	t.Parallel()
	w := newTheft(t)
	agents := func() []string { return strings.Fields(w.MustAdmin("agent", "list", "-o", "name")) }
	first := agents()[0]
	var err error
	w.Node, err = w.StartAgent(w.Ctx, "test/node-2")
	w.Must(err)
	node := slices.DeleteFunc(agents(), func(id string) bool { return id == first })[0]
	w.KeyIsOnRecord(w.Node)
	copied, _, open := w.steal()
	w.MustAdmin("revocation", "create", "--agent", node, "--reason", "disk copied")
	w.AwaitCut(open)
	w.staysOut(copied, "after the agent's revocation")
	w.ownSVIDWorks()

	copied, _, open = w.steal()
	w.MustAdmin("agent", "ban", node)
	w.AwaitCut(open)
	w.staysOut(copied, "after the ban")
	w.Must(w.out.Call())
}
