//go:build integration

package drill

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"
)

// A verifier is a server of the installation that admits webID by mutual TLS.
type verifier struct {
	name, port string
	machines   []*machine // its own, and then those that it depends on
}

func (d *drill) verifier(name string) verifier {
	return d.verifiers[slices.IndexFunc(d.verifiers, func(v verifier) bool { return v.name == name })]
}

var errRefused = errors.New("refused")

// call returns nil if the verifier serves the holder of a key. A verifier that is down or silent has not refused.
func (v verifier) call(key *tls.Certificate) error {
	raw, err := net.DialTimeout("tcp", net.JoinHostPort(v.machines[0].ip, v.port), 5*time.Second)
	if err != nil {
		return err
	}
	defer raw.Close()
	if err := raw.SetDeadline(time.Now().Add(10 * time.Second)); err != nil {
		return err
	}
	conn := tls.Client(raw, &tls.Config{
		InsecureSkipVerify:   true, // like curl -k in STOLEN.md
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return key, nil },
	})
	var answer []byte
	if _, err = io.WriteString(conn, "GET / HTTP/1.0\r\n\r\n"); err == nil {
		answer, err = io.ReadAll(io.LimitReader(conn, int64(len("HTTP/1.0 200"))))
	}
	switch string(answer) {
	case "HTTP/1.0 200", "HTTP/1.1 200", "GET ": // the go-spiffe server echoes four bytes
		return nil
	}
	if os.IsTimeout(err) {
		return err
	}
	return errors.Join(errRefused, err)
}

// steal copies the key of the workload on web-1, which is also left in /tmp/copy there.
func (d *drill) steal() *tls.Certificate {
	web := d.machines["web-1"]
	web.run(d.manual.command("MACHINES: runuser -u www-data") + " --write copy")
	return d.takeCopy(web)
}

// forge returns an SVID that stands for what the holder of the root's key can sign.
func (d *drill) forge() *tls.Certificate {
	m := d.member()
	m.run("countersign x509 mint --id " + webID + " --ttl 10m --write copy")
	return d.takeCopy(m)
}

// takeCopy also shows that every verifier accepts the copy, without which a later refusal would prove nothing.
func (d *drill) takeCopy(m *machine) *tls.Certificate {
	key, err := tls.X509KeyPair([]byte(m.query("cat copy/svid.pem")), []byte(m.query("cat copy/key.pem")))
	d.must(err)
	for _, v := range d.verifiers {
		if !overlap(v.machines, d.absent) {
			d.await(v.name+" accepts the copy", func() error { return v.call(&key) })
		}
	}
	return &key
}

// checkRefused shows a key to every verifier: now, or after its return if it is away.
func (d *drill) checkRefused(key *tls.Certificate, limit time.Duration) {
	for _, v := range d.verifiers {
		if overlap(v.machines, d.absent) {
			d.afterReturn = append(d.afterReturn, func() { d.checkRefusedBy(v, key, patience) })
		} else {
			d.checkRefusedBy(v, key, limit)
		}
	}
}

func (d *drill) checkRefusedBy(v verifier, key *tls.Certificate, limit time.Duration) {
	if reason := d.allowedCopy(v.name); reason != "" && v.call(key) == nil {
		d.note("allowed: %s accepts the copy (%s)", v.name, reason)
		return
	}
	err := d.within(limit, func() error {
		err := v.call(key)
		if err == nil {
			return fmt.Errorf("it still accepts it after %s", limit)
		}
		if errors.Is(err, errRefused) {
			return nil
		}
		return err
	})
	switch {
	case err != nil:
		d.fault("%s does not refuse the copy: %v", v.name, err)
	case time.Now().After(key.Leaf.NotAfter):
		d.note("INCONCLUSIVE: %s refuses the copy, but it has expired", v.name)
	default:
		d.note("%s refuses the copy", v.name)
	}
}

// checkDenied demands that a command no longer succeeds.
func (d *drill) checkDenied(m *machine, command string) {
	err := d.within(atOnce, func() error {
		_, err := m.try(command)
		if err == nil {
			return errors.New("it still succeeds")
		}
		var exit *exec.ExitError
		if !errors.As(err, &exit) || slices.Contains([]int{2, 126, 127}, exit.ExitCode()) {
			return err // the command line is wrong
		}
		d.note("denied: %s", strings.Join(strings.Fields(err.Error()), " "))
		return nil
	})
	if err != nil {
		d.fault("%s must be denied: %v", command, err)
	}
}
