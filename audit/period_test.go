package audit

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

var periodStart = time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)

const periodRecords = 3000

// hourly returns the time of a record in a log that gets one each hour.
func hourly(i int) time.Time { return periodStart.Add(time.Duration(i) * time.Hour) }

// logWithTimes writes about 11 MiB into four files. The clock gives the time of each record.
func logWithTimes(t *testing.T, compress bool, clock func(i int) time.Time) *running {
	t.Helper()
	l := start(t, privateDir(t), func(c *Config) {
		c.MaxSize, c.Compress, c.Sign = 12*block, compress, nil
		c.Now = func() time.Time { return periodStart }
	})
	var padding Details
	for i := range 7 {
		padding = append(padding, Detail{fmt.Sprint("d", i), strings.Repeat("x", 500)})
	}

	var events []Event
	for i := range periodRecords {
		events = append(events, Event{
			Action: IssueX509, Outcome: OK, Subjects: []string{"spiffe://td/w"}, Count: uint64(i + 1),
			Details: padding, Time: clock(i),
		})
	}
	for batch := range slices.Chunk(events, 100) {
		if err := l.Record(t.Context(), batch...); err != nil {
			t.Fatal(err)
		}
	}
	eventually(t, "the full files are compressed", func() bool {
		plain, _ := filepath.Glob(filepath.Join(l.dir, "*.jsonl"))
		return !compress || len(plain) == 1
	})
	return l
}

// searchPeriod returns the numbers of the records that a query finds, and how many lines it has read for that.
func searchPeriod(t *testing.T, l *running, f Filter) (found []int, read int) {
	t.Helper()
	f.Actions = []Action{IssueX509}
	q := Query{Filter: f, Cursor: &Cursor{}, Progress: func(bool) error {
		read++
		return nil
	}}
	err := l.Query(t.Context(), q, func(line []byte) error {
		r, err := Parse(line)
		if err == nil {
			found = append(found, int(r.Count)-1)
		}
		return err
	})
	if err != nil || q.Cursor.Damaged {
		t.Fatalf("searching from %v to %v: error %v, damage %t; want neither", f.Since, f.Until, err, q.Cursor.Damaged)
	}
	return found, read
}

func numbers(from, to int) (out []int) {
	for i := from; i < to; i++ {
		out = append(out, i)
	}
	return out
}

func TestSearchReadsOnlyItsPeriod(t *testing.T) {
	for _, compress := range []bool{false, true} {
		l := logWithTimes(t, compress, hourly)
		random := rand.New(rand.NewPCG(1, 2))
		for range 25 {
			from := random.IntN(periodRecords - 100)
			to := from + 1 + random.IntN(100)
			f := Filter{Since: hourly(from), Until: hourly(to)}

			// A block has about 70 records. A search reads one too many at each end of the period and of a file.
			const overhead = 6 * 70
			found, read := searchPeriod(t, l, f)
			if !slices.Equal(found, numbers(from, to)) || read > to-from+overhead {
				t.Errorf("compress %t, records %d to %d: found %v by reading %d lines", compress, from, to, found, read)
			}

			f.Subject = "spiffe://td/w" // this search uses the indexes of compressed files
			if found, _ := searchPeriod(t, l, f); !slices.Equal(found, numbers(from, to)) {
				t.Errorf("compress %t, records %d to %d of an ID: found %v", compress, from, to, found)
			}
			newest, err := l.Newest(t.Context(), Back{Filter: f, Limit: periodRecords, Effort: 1 << 30})
			if err != nil || len(newest.Records) != to-from {
				t.Errorf("compress %t, records %d to %d backwards: found %d, %v", compress, from, to,
					len(newest.Records), err)
			}
		}

		if found, read := searchPeriod(t, l, Filter{}); len(found) != periodRecords || read < periodRecords {
			t.Errorf("compress %t, no period: found %d records in %d lines, want all", compress, len(found), read)
		}
	}
}

// A search that has only a period does not parse the records within it, so the chain alone must reveal a change.
func TestSearchOfAPeriodChecksTheChain(t *testing.T) {
	l := logWithTimes(t, false, hourly)
	search := func() (found []uint64, damaged bool) {
		q := Query{Filter: Filter{Since: hourly(10), Until: hourly(20)}, Cursor: &Cursor{}}
		return must(seqs(l, q))(t), q.Cursor.Damaged
	}
	if found, damaged := search(); len(found) != 10 || damaged {
		t.Fatalf("found the records %v, damage %t; want ten and no damage", found, damaged)
	}

	path := l.files.path(must(listFiles(l.dir))(t)[0])
	text := strings.Replace(string(must(os.ReadFile(path))(t)), `"count":15,`, `"count":1x,`, 1)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	if found, damaged := search(); len(found) != 10 || !damaged {
		t.Errorf("after a change, found the records %v, damage %t; want ten and the damage", found, damaged)
	}
}

func TestSearchSaysHowFarItHasCome(t *testing.T) {
	l := logWithTimes(t, true, hourly)
	for _, f := range []Filter{{}, {Subject: "spiffe://td/w"}} {
		var reached time.Time
		err := l.Query(t.Context(), Query{Filter: f, Reached: &reached}, func(line []byte) error {
			const twoBlocks = 150 * time.Hour
			if behind := timeOfLine(line).Sub(reached); behind < 0 || behind > twoBlocks {
				return fmt.Errorf("the search is at %v, and says that it has reached %v", timeOfLine(line), reached)
			}
			return nil
		})
		if err != nil {
			t.Error(err)
		}
	}
}

// inOneFile joins the plain files of a log, as a release would have written them that kept no order in a file.
func inOneFile(t *testing.T, l *running) *running {
	t.Helper()
	if err := l.stop(); err != nil {
		t.Fatal(err)
	}
	var all []byte
	for _, path := range must(filepath.Glob(filepath.Join(l.dir, "*.jsonl")))(t) {
		all = append(all, must(os.ReadFile(path))(t)...)
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(l.dir, fileName(1)), all, 0o600); err != nil {
		t.Fatal(err)
	}
	return start(t, l.dir)
}

// A clock that is wrong by hours leaves no trace in the few records that a search samples.
func TestSearchFindsEveryRecordWhateverTheClockDid(t *testing.T) {
	random := rand.New(rand.NewPCG(3, 4))
	offsets := make([]time.Duration, periodRecords/100) // the clock is set between two calls
	for i := range offsets {
		offsets[i] = time.Duration(random.IntN(3)-1) * time.Duration(random.IntN(150)) * time.Hour
	}
	clock := func(i int) time.Time { return hourly(i).Add(offsets[i/100]) }

	for _, compress := range []bool{false, true} {
		l := logWithTimes(t, compress, clock)
		for from := 0; from < periodRecords; from += 50 {
			f := Filter{Since: hourly(from), Until: hourly(from + 50), Actions: []Action{IssueX509}}
			want := slices.DeleteFunc(numbers(0, periodRecords), func(i int) bool { return !f.inPeriod(clock(i)) })
			if found, _ := searchPeriod(t, l, f); !slices.Equal(found, want) {
				t.Errorf("compress %t, from hour %d: found %v, want %v", compress, from, found, want)
			}
			newest, err := l.Newest(t.Context(), Back{Filter: f, Limit: periodRecords, Effort: 1 << 30})
			if err != nil || len(newest.Records) != len(want) {
				t.Errorf("compress %t, from hour %d backwards: found %d records, %v; want %d", compress, from,
					len(newest.Records), err, len(want))
			}
		}
	}
}

func TestClockThatIsSetBackBeginsAFile(t *testing.T) {
	for back, want := range map[time.Duration]int{slack: 1, slack + time.Second: 2} {
		dir := privateDir(t)
		for _, now := range []time.Time{periodStart, periodStart.Add(-back)} {
			l := start(t, dir, func(c *Config) { c.Now = func() time.Time { return now } })
			record(t, l.Log, 1)
			if err := l.stop(); err != nil {
				t.Fatal(err)
			}
		}
		if files := must(listFiles(dir))(t); len(files) != want {
			t.Errorf("after a restart with a clock that is %v earlier, the files are %v, want %d", back, files, want)
		}
	}
}

func TestGroupEndsWhereTheClockWasSetBack(t *testing.T) {
	var calls []*call
	for _, hour := range []int{0, 8, 7, 6, 9} {
		calls = append(calls, &call{meta: []meta{{time: hourly(hour)}}})
	}
	if n := orderedCalls(calls); n != 3 {
		t.Errorf("the group has %d calls, want 3", n)
	}
}

// The records before and after a time with a wrong clock have true times, and a search must find them.
func TestSearchSurvivesAWrongClockWithinAnOldFile(t *testing.T) {
	for _, years := range []int{-5, 5} {
		const wrongFrom, wrongTo = 700, 1700
		l := logWithTimes(t, false, func(i int) time.Time {
			if wrongFrom <= i && i < wrongTo {
				return hourly(i).AddDate(years, 0, 0)
			}
			return hourly(i)
		})
		l = inOneFile(t, l)
		for from := 0; from < periodRecords; from += 50 {
			want := numbers(from, from+50)
			if wrongFrom <= from && from < wrongTo {
				want = nil
			}
			found, _ := searchPeriod(t, l, Filter{Since: hourly(from), Until: hourly(from + 50)})
			if !slices.Equal(found, want) {
				t.Errorf("clock off by %d years: found %v, want %v", years, found, want)
			}
		}
	}
}

func TestSearchSurvivesAClockThatIsSetBackALittle(t *testing.T) {
	const step = 1500
	clock := func(i int) time.Time {
		at := periodStart.Add(time.Duration(i) * time.Minute)
		if i >= step {
			return at.Add(-50 * time.Minute)
		}
		return at
	}
	l := logWithTimes(t, false, clock)

	found, _ := searchPeriod(t, l, Filter{Since: clock(step - 2), Until: clock(step - 1)})
	if want := []int{step - 2, step + 48}; !slices.Equal(found, want) {
		t.Errorf("found %v, want %v", found, want)
	}
}
