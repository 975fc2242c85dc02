package storetest

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"hash/crc32"
	"maps"
	"slices"

	"countersign.io/countersign/identity"
)

// Snapshot is a decoded snapshot that a test can edit. Its maps are keyed as the store keys them. Records of other
// tables pass through unchanged.
type Snapshot struct {
	Sequence    uint64                         // of the bundle
	Entries     map[string]*Entry              // by ID
	JoinTokens  map[string]*identity.JoinToken // by hash
	Agents      map[string]*identity.Agent     // by ID
	Authorities map[string]*identity.Authority // by kind, a slash, and ID
	SealTerms   map[string]*identity.SealTerm  // by number, padded with zeros to ten digits

	cluster map[string]*map[string]any
}

// Entry is an entry with the log index that created it.
type Entry struct {
	Created uint64 `json:"created"`
	identity.Entry
}

// PutAuthority adds or replaces an authority.
func (s *Snapshot) PutAuthority(a identity.Authority) { s.Authorities[string(a.Kind)+"/"+a.ID] = &a }

// Install takes a snapshot, lets the test edit it, and restores the result at the next revision, as raft does on a
// member that fell behind. Watchers get a Reset. Use it for states that no command produces; prefer writes otherwise.
func (s *State) Install(edit func(*Snapshot)) {
	s.t.Helper()
	s.Log.mu.Lock()
	defer s.Log.mu.Unlock()
	taken, err := s.Snapshot()
	s.Must(err)
	var raw bytes.Buffer
	_, err = taken.WriteTo(&raw)
	taken.Release()
	s.Must(err)

	f := parseFile(raw.Bytes())
	snap := &Snapshot{Sequence: f.sequence}
	encoders := []func(){
		decodeTable(s, f.tables[1], &snap.Entries),
		decodeTable(s, f.tables[3], &snap.JoinTokens),
		decodeTable(s, f.tables[4], &snap.Agents),
		decodeTable(s, f.tables[5], &snap.Authorities),
		decodeTable(s, f.tables[7], &snap.cluster),
		decodeTable(s, f.tables[8], &snap.SealTerms),
	}
	edit(snap)
	for _, encode := range encoders {
		encode()
	}
	f.revision, f.sequence = f.revision+1, snap.Sequence
	s.Must(s.Restore(bytes.NewReader(f.marshal())))
}

// EditAuthorities installs a snapshot in which edit has seen every authority.
func (s *State) EditAuthorities(edit func(*identity.Authority)) {
	s.t.Helper()
	s.Install(func(snap *Snapshot) {
		for _, a := range snap.Authorities {
			edit(a)
		}
	})
}

// ForceLevel puts the cluster at a level. No command lowers a level, so for that it installs a snapshot; the test ends
// if a record needs the higher level.
func (s *State) ForceLevel(level uint32) {
	s.t.Helper()
	if level >= s.Level() {
		s.Must(s.SetLevel(context.Background(), level))
		return
	}
	s.Install(func(snap *Snapshot) {
		clear(snap.cluster)
		if level > 1 {
			snap.cluster["cluster"] = &map[string]any{"level": level}
		}
	})
}

// decodeTable decodes rows into records, and returns a function that writes the records back.
func decodeTable[T any](s *State, rows map[string][]byte, records *map[string]*T) (encode func()) {
	*records = make(map[string]*T)
	for key, value := range rows {
		(*records)[key] = new(T)
		s.Must(json.Unmarshal(value, (*records)[key]))
	}
	return func() {
		clear(rows)
		for key, r := range *records {
			value, err := json.Marshal(r)
			s.Must(err)
			rows[key] = value
		}
	}
}

// file is a snapshot split into its parts. store/snapshot.go describes the format.
type file struct {
	magic, trustDomain []byte // the latter with its length
	revision, sequence uint64
	tables             [256]map[string][]byte // by kind
}

// parseFile checks nothing: the store has just written the bytes.
func parseFile(raw []byte) *file {
	be, in := binary.BigEndian, bytes.NewBuffer(raw)
	f := &file{magic: in.Next(12)}
	f.trustDomain = in.Next(4 + int(be.Uint32(in.Bytes())))
	f.revision, f.sequence = be.Uint64(in.Next(8)), be.Uint64(in.Next(8))
	for kind := range f.tables {
		f.tables[kind] = make(map[string][]byte)
	}
	for in.Next(crc32.Size); in.Bytes()[0] != 0; in.Next(crc32.Size) {
		head := in.Next(7)
		key := string(in.Next(int(be.Uint16(head[1:]))))
		f.tables[head[0]][key] = in.Next(int(be.Uint32(head[3:])))
	}
	return f
}

func (f *file) marshal() []byte {
	be, out := binary.BigEndian, slices.Clone(f.magic)
	block := func(parts ...[]byte) {
		b := slices.Concat(parts...)
		out = be.AppendUint32(append(out, b...), crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)))
	}
	block(f.trustDomain, be.AppendUint64(nil, f.revision), be.AppendUint64(nil, f.sequence))
	for kind, rows := range f.tables {
		for _, key := range slices.Sorted(maps.Keys(rows)) {
			head := be.AppendUint32(be.AppendUint16([]byte{byte(kind)}, uint16(len(key))), uint32(len(rows[key])))
			block(head, []byte(key), rows[key])
		}
	}
	out = append(out, 0)
	sum := sha256.Sum256(out)
	return append(out, sum[:]...)
}
