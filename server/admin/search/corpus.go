package search

import (
	"bytes"
	"iter"
	"strings"
	"sync"

	"countersign.io/countersign/identity"
)

const (
	// A corpus of fewer than smallCorpus entries is made for each search, and so is never behind the state.
	smallCorpus = 2000
	// maxPending is how many changes wait for the next search. One more drops the corpus.
	maxPending = 4096
)

// corpus holds the searchable text of all entries in one piece and in lower case. Decoding the entries for each
// search would be ten times slower. It exists only after a search.
type corpus struct {
	searching sync.Mutex // held during a search, and taken before mu

	mu      sync.Mutex // never held for long, because changes of the state wait for it
	kept    *entryText // nil: changes need not be noted
	pending []entryChange
}

type entryChange struct {
	id  string
	now *identity.Entry // nil: it was deleted
}

// entryText belongs to the search that runs.
type entryText struct {
	text     []byte
	names    strings.Builder // of each row its SPIFFE ID and its ID as they are written
	rows     []row
	outdated map[string]int // by entry ID: its rows before this one do not count
	garbage  int            // changes since it was made
}

// row is one entry. Its text and its names begin with the SPIFFE ID, where those of the row before end. It does not
// point to the entry, because ranking the hits would then miss the processor's cache for each of them.
type row struct{ spiffeIDLen, textEnd, namesEnd int }

func (c *corpus) apply(change *identity.Change) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.kept == nil:
	case change.Reset || len(c.pending) >= maxPending:
		c.kept, c.pending = nil, nil
	case change.NewEntry != nil:
		c.pending = append(c.pending, entryChange{change.NewEntry.ID, change.NewEntry})
	case change.OldEntry != nil:
		c.pending = append(c.pending, entryChange{id: change.OldEntry.ID})
	}
}

// current needs c.searching. A change during the scan of all entries is applied again later, which does no harm.
func (c *corpus) current(all iter.Seq[*identity.Entry]) *entryText {
	c.mu.Lock()
	t, pending := c.kept, c.pending
	anew := t == nil || len(t.rows) < smallCorpus || t.garbage > len(t.rows)/4
	if c.pending = nil; anew {
		t = &entryText{outdated: map[string]int{}}
		c.kept = t
	}
	c.mu.Unlock()
	if anew {
		for e := range all {
			t.add(e)
		}
		return t
	}
	for _, change := range pending {
		if t.outdated[change.id], t.garbage = len(t.rows), t.garbage+1; change.now != nil {
			t.add(change.now)
		}
	}
	return t
}

// add separates the fields by spaces, which no word of a query holds.
func (t *entryText) add(e *identity.Entry) {
	start := len(t.text)
	t.text = append(t.text, e.SPIFFEID...)
	t.text = appendFields(t.text, e.ID, e.Hint, e.ManagedBy, e.CommonName)
	t.text = appendFields(t.text, e.IPAddresses...)
	t.text = appendFields(appendFields(t.text, e.DNSNames...), e.Selectors...)
	// A SPIFFE ID is ASCII, so it keeps its length.
	t.text = append(t.text[:start], bytes.ToLower(t.text[start:])...)
	t.names.WriteString(e.SPIFFEID)
	t.names.WriteString(e.ID)
	t.rows = append(t.rows, row{len(e.SPIFFEID), len(t.text), t.names.Len()})
}

func appendFields[T ~string](text []byte, fields ...T) []byte {
	for _, f := range fields {
		text = append(append(text, ' '), f...)
	}
	return text
}

// search calls found for each entry that has all words. named says that its SPIFFE ID has them, and is no template.
func (c *corpus) search(all iter.Seq[*identity.Entry], q *query, found func(id, spiffeID string, named bool)) {
	c.searching.Lock()
	defer c.searching.Unlock()
	var words [][]byte
	for _, w := range q.words {
		words = append(words, []byte(w))
	}
	t, before := c.current(all), row{}
	for i, r := range t.rows {
		if end, ok := endOfWords(t.text[before.textEnd:r.textEnd], words); ok {
			names := t.names.String()[before.namesEnd:r.namesEnd]
			if spiffeID, id := names[:r.spiffeIDLen], names[r.spiffeIDLen:]; t.outdated[id] <= i {
				found(id, spiffeID, end <= len(spiffeID) && strings.IndexByte(spiffeID, '{') < 0)
			}
		}
		before = r
	}
}

// endOfWords returns the length of the shortest beginning of text that has all words.
func endOfWords(text []byte, words [][]byte) (end int, ok bool) {
	for _, w := range words {
		at := bytes.Index(text, w)
		if at < 0 {
			return 0, false
		}
		end = max(end, at+len(w))
	}
	return end, true
}
