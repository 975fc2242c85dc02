package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"syscall"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/history"
)

const (
	patience = 30 * time.Second // how long a fault may take to heal before an operator steps in
	// mostOperations limits the operator's actions after one round. More would only repeat them.
	mostOperations = 10
	proof          = 15 // handshakes that each workload must make without one that fails
)

// settle repairs the machines, not the product: it corrects clocks, resumes paused processes, and restarts exited ones
// as a supervisor does. Then all must be well within the limit; where the product names a command, an operator types
// it.
func (w *world) settle(ctx context.Context) error {
	if err := w.setClocks(); err != nil {
		return err
	}
	for _, m := range w.machines {
		m.Signal(syscall.SIGCONT)
	}
	for _, n := range w.nodes {
		n.client.anew()
	}
	deadline, unwell, operations := time.Now().Add(w.limit), time.Now(), 0
	for {
		if err := w.supervise(); err != nil {
			return err
		}
		sick, err := w.well(ctx)
		if err == nil {
			sick, err = w.mind(ctx)
		}
		if err == nil {
			sick, err = w.trusted(ctx)
		}
		if err == nil {
			break
		}
		var done *tended
		if errors.As(err, &done) {
			deadline, unwell = time.Now().Add(w.limit), time.Now()
			continue
		}
		var lasting *violation
		if errors.As(err, &lasting) || ctx.Err() != nil {
			return err
		}
		if time.Since(unwell) > patience {
			w.say("      not well yet: %v", err)
			done, operatorErr := w.operate(ctx, sick)
			if operatorErr != nil {
				w.say("      operator: %v", operatorErr)
			}
			if operations++; done && operations <= mostOperations {
				deadline = time.Now().Add(w.limit)
			}
			unwell = time.Now()
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("not well after %v, and nothing says what to do: %w", w.limit, err)
		}
		pause(ctx, 300*time.Millisecond)
	}
	for _, holds := range w.must {
		if err := holds(ctx); err != nil {
			return err
		}
	}
	w.must = nil
	return nil
}

// violation is a failure that waiting cannot fix.
type violation struct{ what string }

func (v *violation) Error() string { return v.what }

// patient is an unhealthy process, whose log and readiness an operator reads.
type patient struct {
	machine *machine // or
	node    *node    // or
	rack    *rackProcess
}

// supervise restarts exited processes, as Restart=always does.
func (w *world) supervise() error {
	for _, m := range w.members() {
		if m.Exited() {
			if err := w.launch(m); err != nil {
				return err
			}
		}
	}
	for _, n := range w.nodes {
		if n.Exited() {
			if err := w.launchAgent(n); err != nil {
				return err
			}
		}
	}
	for _, k := range w.racks {
		if k.Exited() {
			if err := w.launchRack(k); err != nil {
				return err
			}
		}
	}
	return w.startWorkloads()
}

// well checks the state after a round, and returns the process that is unhealthy.
func (w *world) well(ctx context.Context) (patient, error) {
	for _, m := range w.members() {
		if said, ok := ready(ctx, m.Health); !ok {
			return patient{machine: m}, fmt.Errorf("%s is not ready: %s", m.Name, said)
		}
	}
	for _, n := range w.nodes {
		if said, ok := ready(ctx, n.Health); !ok {
			return patient{node: n}, fmt.Errorf("%s is not ready: %s", n.Name, said)
		}
	}
	for _, n := range w.nodes {
		if _, _, inARow, why := n.client.state(); inARow < proof {
			return patient{node: n}, fmt.Errorf("%s made %d handshakes since the last failed: %s",
				n.client.name, inARow, why)
		}
	}
	if sick, err := w.wellRacks(); err != nil {
		return sick, err
	}
	for _, m := range w.members() {
		w.proofs++ // a new name, because a write with a lost answer may have succeeded
		e := &adminv1.Entry{
			SpiffeId:  fmt.Sprintf("spiffe://%s/settled/%d", trustDomain, w.proofs),
			Selectors: []string{"unix:uid:999999", "agent:kind:join_token"},
		}
		id, ok := w.write(ctx, m.admin, e)
		if !ok {
			return patient{machine: m}, fmt.Errorf("%s takes no write", m.Name)
		}
		w.erase(ctx, m.admin, e.SpiffeId, id)
	}
	return w.agree(ctx)
}

// agree compares what the members have, with each other and with what was acknowledged.
func (w *world) agree(ctx context.Context) (patient, error) {
	w.quiet.Lock()
	defer w.quiet.Unlock()
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	var first *view
	for _, m := range w.members() {
		v, err := look(ctx, m.admin)
		if err != nil {
			return patient{machine: m}, fmt.Errorf("asking %s: %w", m.Name, err)
		}
		if v.members != len(w.members()) {
			return patient{machine: m}, fmt.Errorf("%s knows %d members that are well, not %d: %s",
				m.Name, v.members, len(w.members()), v.ill)
		}
		if first == nil {
			first = v
		}
		if why := first.differs(v); why != "" {
			return patient{machine: m}, fmt.Errorf("%s and %s disagree: %s", w.members()[0].Name, m.Name, why)
		}
		if err := history.OneActive(v.authorities); err != nil {
			return patient{machine: m}, &violation{m.Name + ": " + err.Error()}
		}
	}
	lost, wrong := w.ledger.Compare(first.entries)
	if len(lost)+len(wrong) > 0 {
		return patient{}, &violation{
			fmt.Sprintf(
				"%d acknowledged writes are lost and %d refused ones are there, as all members have it, such as: %s",
				len(lost), len(wrong), append(lost, wrong...)[0]),
		}
	}
	if first.sequence < w.sequence {
		return patient{}, &violation{
			fmt.Sprintf("the bundle's sequence fell from %d to %d", w.sequence, first.sequence),
		}
	}
	w.sequence = first.sequence
	return patient{}, nil
}

// view is what one member has.
type view struct {
	entries     map[string]string
	authorities []history.Authority
	sequence    uint64
	members     int    // how many it considers healthy
	ill         string // why others are not
}

func look(ctx context.Context, api adminv1.AdminClient) (*view, error) {
	v := &view{}
	var err error
	if v.entries, err = entries(ctx, api); err != nil {
		return nil, err
	}
	list, err := api.ListAuthorities(ctx, &adminv1.Empty{})
	if err != nil {
		return nil, err
	}
	for _, a := range list.Authorities {
		v.authorities = append(v.authorities, history.Authority{ID: a.Id, Kind: a.Kind, State: a.State})
	}
	b, err := api.GetBundle(ctx, &adminv1.Empty{})
	if err != nil {
		return nil, err
	}
	v.sequence = b.Bundle.Sequence
	s, err := api.ClusterStatus(ctx, &adminv1.Empty{})
	if err != nil {
		return nil, err
	}
	for _, m := range s.Members {
		if m.Healthy && m.Voter {
			v.members++
			continue
		}
		v.ill += m.Id + ": " + m.UnhealthyBecause + "; "
	}
	return v, nil
}

func (v *view) differs(o *view) string {
	if why := difference(v.entries, o.entries); why != "" {
		return why
	}
	if a, b := fmt.Sprint(v.authorities), fmt.Sprint(o.authorities); a != b {
		return fmt.Sprintf("authorities %s and %s", a, b)
	}
	if v.sequence != o.sequence {
		return fmt.Sprintf("bundles %d and %d", v.sequence, o.sequence)
	}
	return ""
}

// ready asks a process's health, and returns what it says.
func ready(ctx context.Context, health string) (said string, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+health+"/ready", nil)
	if err != nil {
		return err.Error(), false
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return err.Error(), false
	}
	defer res.Body.Close()
	body, _ := io.ReadAll(io.LimitReader(res.Body, 4096))
	return strings.TrimSpace(string(body)), res.StatusCode == http.StatusOK
}
