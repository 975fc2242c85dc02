package audit

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
)

// FaultKind classifies a fault in a log.
type FaultKind string

// The kinds.
const (
	Altered    FaultKind = "altered"    // the record was changed
	Dropped    FaultKind = "dropped"    // the record is missing
	Reordered  FaultKind = "reordered"  // the record follows a later one
	Inserted   FaultKind = "inserted"   // the record is a duplicate, or not part of the chain
	Restarted  FaultKind = "restarted"  // a new chain starts, which does not vouch for earlier records
	BadSigning FaultKind = "signature"  // a checkpoint's signature is invalid
	Foreign    FaultKind = "foreign"    // the record belongs to another member
	Unreadable FaultKind = "unreadable" // a file cannot be read, or was set aside as damaged
	Misindexed FaultKind = "misindexed" // a compressed file's index does not describe these records
)

// Fault is one thing that is wrong.
type Fault struct {
	File    string    `json:"file"`
	Line    int       `json:"line"`             // from 1; 0: the file as a whole
	Seq     uint64    `json:"seq"`              // of the first record concerned
	To      uint64    `json:"to,omitempty"`     // of the last, if there are several
	Kind    FaultKind `json:"kind"`             //
	Detail  string    `json:"detail,omitempty"` //
	Covered uint64    `json:"covered_by"`       // the first valid checkpoint after the fault; 0: none
}

// String is the fault in a sentence.
func (f Fault) String() string {
	what := fmt.Sprintf("record %d", f.Seq)
	if f.To > f.Seq {
		what = fmt.Sprintf("records %d to %d", f.Seq, f.To)
	}
	s := fmt.Sprintf("%s %s", what, f.Kind)
	if f.File != "" {
		s = fmt.Sprintf("%s, line %d: %s", f.File, f.Line, s)
	}
	if f.Detail != "" {
		s += ": " + f.Detail
	}
	if f.Covered > 0 {
		return s + fmt.Sprintf(" (covered by signed checkpoint %d)", f.Covered)
	}
	if f.File == "" {
		return s
	}
	return s + " (not covered by a signed checkpoint)"
}

// Report is what a Verifier found.
type Report struct {
	Member      string    `json:"member"`
	Records     uint64    `json:"records"`
	First       uint64    `json:"first"`
	Last        uint64    `json:"last"`
	Begins      time.Time `json:"begins,omitzero"`
	Ends        time.Time `json:"ends,omitzero"`
	Checkpoints uint64    `json:"checkpoints"` // with a good signature; all of them if signatures are not checked
	Signed      uint64    `json:"signed"`      // the newest record that a checkpoint covers
	// later records, which anyone with access to the disk could have changed or removed
	Unsigned uint64  `json:"unsigned"`
	Removed  uint64  `json:"removed"`     // retention deleted the records up to this one
	Resaved  bool    `json:"resaved"`     // the lines are a copy in another encoding, or with other line ends
	Torn     int     `json:"torn"`        // bytes of an incomplete last line, from a crash or a write in progress
	Faults   []Fault `json:"faults"`      // in the order of the lines; at the most 100
	More     uint64  `json:"more_faults"` // beyond those

	// Confirmed is the newest record that a head in the cluster confirms, and ConfirmedAt the time of that head.
	Confirmed   uint64    `json:"confirmed"`
	ConfirmedAt time.Time `json:"confirmed_at,omitzero"`
	Notes       []string  `json:"notes,omitempty"` // sentences about what limits the result, and is no fault
}

const (
	maxFaults = 100
	// maxKnown is how many records back a duplicate from a collector is recognised.
	maxKnown = 1 << 20
)

// VerifyConfig configures a Verifier.
type VerifyConfig struct {
	// Roots is the trust bundle, to which the checkpoints' certificates must chain. nil: signatures are not checked.
	Roots *x509.CertPool
	// TrustDomain is the members' trust domain. The zero value accepts any.
	TrustDomain spiffeid.TrustDomain
	// Whole says that the lines are a member's complete log: only records that retention deleted may be missing at the
	// start. They must be the exact bytes that it wrote, because its searches skip a record in any other form.
	Whole bool
	// Collected says that the lines are from a collector, which may hold duplicates, and several runs of a member that
	// keeps no files.
	Collected bool
	// Anchors has the heads that the cluster recorded, and its compromised keys. nil: the log is not compared.
	Anchors *anchor.Rules
}

// Verifier checks lines in the order in which they are given.
type Verifier struct {
	c VerifyConfig
	r Report
	*comparison

	begun bool
	last  place // of the record that the next one must follow
	hash  [sha256.Size]byte
	// junk is set if the last line could not be parsed, so that its number is unknown.
	junk bool
	// undecided is the index of a fault that the next line resolves: either the previous record was altered, or this
	// record's hash of it.
	undecided int
	gaps      []gap
	good      []uint64                     // checkpoints
	known     map[uint64][sha256.Size]byte // the newest of a collector's records, by number
}

// place is where a record is.
type place struct {
	file string
	line int
	seq  uint64
}

// gap is a range of records that were missing when a later one arrived. They may still follow.
type gap struct {
	span
	fault   int
	excused bool // see AllowRetention
}

// NewVerifier makes a Verifier that has seen nothing.
func NewVerifier(c VerifyConfig) *Verifier {
	return &Verifier{c: c, undecided: -1, known: map[uint64][sha256.Size]byte{}, comparison: newComparison(c.Anchors)}
}

func (v *Verifier) fault(f Fault) int { return v.r.addFault(f) }

// Read checks all lines of r. It returns only read errors.
func (v *Verifier) Read(file string, r io.Reader) error {
	_, err := v.read(file, r, readPosition{})
	return err
}

// readPosition is a read position in a file, in bytes and lines.
type readPosition struct {
	offset int64
	lines  int
}

// read continues from a position, and returns the position after the last complete line.
func (v *Verifier) read(file string, r io.Reader, at readPosition) (readPosition, error) {
	in := bufio.NewReaderSize(r, MaxLine)
	v.r.Torn = 0
	for {
		line, err := in.ReadSlice('\n')
		size := len(line)
		switch {
		case errors.Is(err, io.EOF):
			v.r.Torn = size
			return at, nil
		case errors.Is(err, bufio.ErrBufferFull):
			for errors.Is(err, bufio.ErrBufferFull) {
				line, err = in.ReadSlice('\n')
				size += len(line)
			}
			v.Line(file, at.lines+1, nil)
		case err != nil:
			return at, fmt.Errorf("reading %s: %w", file, err)
		case v.c.Whole:
			v.Line(file, at.lines+1, line[:size-1])
		default:
			// An editor or a shell that saves a copy may add these. No record contains them.
			if line = bytes.TrimRight(bytes.TrimPrefix(line, []byte("\ufeff")), "\r\n"); len(line) > 0 {
				v.Line(file, at.lines+1, line)
			}
			v.r.Resaved = v.r.Resaved || len(line) == 0 || len(line) != size-1
		}
		at.offset, at.lines = at.offset+int64(size), at.lines+1
	}
}

// Line checks the next line, given without its newline.
func (v *Verifier) Line(file string, n int, line []byte) {
	at := place{file: file, line: n, seq: v.last.seq + 1}
	r, err := Parse(line)
	if err != nil {
		v.fault(Fault{File: file, Line: n, Seq: at.seq, Kind: Altered, Detail: err.Error()})
		v.junk, v.undecided = true, -1
		return
	}
	hash := sha256.Sum256(line)
	prev, _ := parseHash(r.Prev)
	at.seq = r.Seq
	if known, ok := v.known[r.Seq]; ok && known == hash {
		return // sent again
	}
	v.r.Records++
	if v.r.Begins.IsZero() {
		v.r.Begins, v.r.Member, v.members = r.Time, r.Member, []string{r.Member}
	}
	v.r.Ends = r.Time
	if r.Member != v.r.Member && r.Action == LogOpened && r.Seq == v.last.seq+1 && prev == v.hash {
		if !slices.Contains(v.members, r.Member) && len(v.members) < maxFaults {
			v.r.note("member %q continued the log of %q at record %d", r.Member, v.r.Member, r.Seq)
			v.members = append(v.members, r.Member)
		}
		if slices.Contains(v.members, r.Member) {
			v.r.Member = r.Member
		}
	}
	if r.Member != v.r.Member {
		v.fault(Fault{
			File: file, Line: n, Seq: r.Seq, Kind: Foreign,
			Detail: fmt.Sprintf("the record is from member %q, but the log belongs to %q", r.Member, v.r.Member),
		})
	}
	if !v.follows(at, prev, hash) {
		return
	}
	v.begun, v.junk, v.last, v.hash = true, false, at, hash
	if v.c.Collected {
		v.known[r.Seq] = hash
		delete(v.known, r.Seq-maxKnown)
	}
	v.r.Last = max(v.r.Last, r.Seq)
	if r.Action == LogRemoved {
		if upTo, err := strconv.ParseUint(r.Details.Get("up_to"), 10, 64); err == nil {
			v.r.Removed = max(v.r.Removed, upTo)
		}
	}
	if r.Checkpoint != nil {
		v.checkpoint(at, r)
	}
	v.compareRecord(r, hash)
}

// follows checks a record's place in the chain; it reports whether the chain goes on from it.
func (v *Verifier) follows(at place, prev, hash [sha256.Size]byte) bool {
	zero := [sha256.Size]byte{}
	here := Fault{File: at.file, Line: at.line, Seq: at.seq}
	next := v.last.seq + 1
	doubt := v.undecided
	v.undecided = -1
	switch {
	case !v.begun:
		v.r.First = at.seq
		if v.junk && at.seq > 1 {
			v.r.First = at.seq - 1
		}
		if at.seq == 1 && prev != zero {
			here.Kind, here.Detail = Altered, "the first record has the hash of a previous record, but should have none"
			v.fault(here)
		}
	case at.seq+1 == v.r.First && at.seq < next:
		here.Kind, here.Detail = Reordered, fmt.Sprintf("found after record %d", v.last.seq)
		v.r.First = at.seq
		v.fault(here)
		return false
	case at.seq == 1 && prev == zero && hash != v.hash:
		v.restartComparison()
		if !v.c.Collected {
			here.Kind, here.Detail = Restarted, fmt.Sprintf("the log starts again from record 1 after record %d",
				v.last.seq)
			v.fault(here)
		}
	case v.junk && (at.seq == next || at.seq == next+1): // the line in between is already reported
	case at.seq == next && prev == v.hash:
	case at.seq == next && doubt >= 0:
		f := &v.r.Faults[doubt]
		f.To, f.Detail = v.last.seq, "at least one of these records was altered"
	case at.seq == next:
		v.undecided = v.fault(Fault{
			File: v.last.file, Line: v.last.line, Seq: v.last.seq, Kind: Altered,
			Detail: "its hash does not match the hash stored in the next record",
		})
	case at.seq > next:
		f := v.fault(Fault{
			File: at.file, Line: at.line, Seq: next, To: at.seq - 1, Kind: Dropped,
			Detail: fmt.Sprintf("the log skips to record %d", at.seq),
		})
		if len(v.gaps) < maxFaults {
			v.gaps = append(v.gaps, gap{span: span{next, at.seq - 1}, fault: f})
		}
	default:
		v.reportLate(here)
		return false
	}
	return true
}

// reportLate handles a record whose number is lower than expected: it is out of order, or a duplicate.
func (v *Verifier) reportLate(f Fault) {
	for i, g := range v.gaps {
		if f.Seq < g.first || f.Seq > g.last {
			continue
		}
		f.Kind, f.Detail = Reordered, fmt.Sprintf("found after record %d", v.last.seq)
		if g.fault >= 0 && g.first == g.last {
			v.r.Faults[g.fault] = f // it is not missing, then
			v.gaps = slices.Delete(v.gaps, i, i+1)
		} else {
			v.fault(f)
		}
		return
	}
	f.Kind, f.Detail = Inserted, fmt.Sprintf("found after record %d", v.last.seq)
	v.fault(f)
}

func (v *Verifier) checkpoint(at place, r *Record) {
	if v.c.Roots == nil {
		v.acceptCheckpoint(at.seq)
		return
	}
	chains, err := v.signature(r)
	_, unknown := errors.AsType[x509.UnknownAuthorityError](err)
	f := Fault{File: at.file, Line: at.line, Seq: at.seq, Kind: BadSigning}
	switch {
	case unknown:
		f.Detail = err.Error() + ". Either the bundle lacks the root that was in use then, or the checkpoint is forged"
		if v.c.Anchors == nil || v.c.Anchors.Pinned {
			v.fault(f)
		} else {
			v.rootless = append(v.rootless, f)
		}
	case err != nil:
		f.Detail = err.Error() + ". Either this checkpoint or a record since the previous checkpoint was altered"
		v.fault(f)
	case v.distrusted(chains):
		v.compromised = append(v.compromised, at.seq)
	default:
		v.acceptCheckpoint(at.seq)
	}
}

// acceptCheckpoint may be called for an earlier checkpoint than before, once a head has confirmed that one.
func (v *Verifier) acceptCheckpoint(seq uint64) {
	v.r.Checkpoints++
	v.r.Signed = max(v.r.Signed, seq-1)
	v.good = append(v.good, seq)
}

// signature verifies a checkpoint as of its own time: certificates are short-lived. It reports an unknown root only if
// nothing else is wrong.
func (v *Verifier) signature(r *Record) ([][]*x509.Certificate, error) {
	var certs []*x509.Certificate
	between := x509.NewCertPool()
	for i, der := range r.Checkpoint.Chain {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("cannot parse the certificate chain of a signature in the audit log: %v", err)
		}
		certs = append(certs, c)
		if i > 0 {
			between.AddCert(c)
		}
	}
	if len(certs) == 0 {
		return nil, errors.New("the audit checkpoint has no certificate chain")
	}
	leaf := certs[0]
	id, err := x509svid.IDFromCert(leaf)
	if err != nil {
		return nil, err
	}
	want, err := identity.MemberID(id.TrustDomain(), r.Member)
	if err != nil || id != want || !v.c.TrustDomain.IsZero() && id.TrustDomain() != v.c.TrustDomain {
		return nil, fmt.Errorf("the audit log is signed by %s, not by member %q of this trust domain",
			id, r.Member)
	}
	alg := x509.ECDSAWithSHA256
	if leaf.PublicKeyAlgorithm == x509.RSA {
		alg = x509.SHA256WithRSA
	}
	if err := leaf.CheckSignature(alg, SignedBytes(r.Member, r.Seq, r.Prev), r.Checkpoint.Signature); err != nil {
		return nil, errors.New("the audit log's signature does not match the records before it, so the log may have " +
			"been altered")
	}
	chains, err := leaf.Verify(x509.VerifyOptions{
		Roots: v.c.Roots, Intermediates: between, CurrentTime: r.Time,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	})
	if err != nil {
		return nil, fmt.Errorf("cannot verify the certificate that signed the audit log against the trust bundle: %w",
			err)
	}
	return chains, nil
}

// AllowRetention is called before Done for a member's log that is in use. Retention may have deleted files while they
// were read, which leaves a gap. Such a gap is no fault if the log records the deletion, and if all earlier records are
// gone too: nothing after the gap vouches for them. oldest must return the number of the log's first record now.
func (v *Verifier) AllowRetention(oldest func() (uint64, error)) error {
	oldest = sync.OnceValues(oldest)
	for i, g := range v.gaps {
		if g.fault < 0 || g.last > v.r.Removed {
			continue
		}
		first, err := oldest()
		if err != nil {
			return err
		}
		if v.gaps[i].excused = first > g.last; !v.gaps[i].excused {
			v.r.Faults[g.fault].Detail = "the log says that retention deleted these records, but older records still " +
				"exist, and no later checkpoint can confirm those"
		}
	}
	return nil
}

// Done ends the check.
func (v *Verifier) Done() Report {
	r := v.r
	r.Faults, r.Notes = slices.Clone(r.Faults), slices.Clone(r.Notes)
	for _, g := range slices.Backward(v.gaps) {
		if g.excused {
			r.Faults = slices.Delete(r.Faults, g.fault, g.fault+1)
		}
	}
	if v.c.Whole && v.begun && r.First > 1 && r.Removed < r.First-1 {
		f := Fault{
			Line: 1, Seq: r.Removed + 1, To: r.First - 1, Kind: Dropped,
			Detail: "the log does not say that retention deleted these records",
		}
		r.Faults = append([]Fault{f}, r.Faults...)
	}
	for i := range r.Faults {
		f := &r.Faults[i]
		if n := slices.IndexFunc(v.good, func(seq uint64) bool { return seq > f.Seq }); n >= 0 {
			f.Covered = v.good[n]
		}
	}
	v.compareLogs(&r)
	if r.Last > r.Signed {
		r.Unsigned = r.Last - r.Signed
		if r.Signed > 0 {
			r.Unsigned-- // the checkpoint itself
		}
	}
	return r
}
