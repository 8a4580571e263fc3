package runs

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	cron "github.com/netresearch/go-cron"

	"github.com/coordd/coordd/leases"
)

// wildcard is the parser's flag on a field that contains a plain * or ?.
const wildcard = 1 << 63

var (
	parser = cron.MustNewParser(cron.Second | cron.Minute | cron.Hour | cron.Dom | cron.Month | cron.Dow |
		cron.Descriptor | cron.DowOrDom | cron.Extended).WithMaxSearchYears(searchYears)

	zonePrefix     = regexp.MustCompile(`^(CRON_)?TZ=\S* `)
	randomValue    = regexp.MustCompile(`\bH\b|~`)
	lastWeekday    = regexp.MustCompile(`(?i)(\w)L\b`)
	numericWeekday = regexp.MustCompile(`(^|[,-])[1-7]`)
	extraStar      = regexp.MustCompile(`^\d+ (1?\d|2[0-3]) \* \S+ \S+ \*$`)
	rangeItem      = regexp.MustCompile(`^([*?]|\w+)(?:-(\w+))?(?:/(\d+))?$`)
)

// field describes the values of one position in an expression.
type field struct {
	min, max int
	names    string
}

var fields = []field{
	{0, 59, ""},
	{0, 59, ""},
	{0, 23, ""},
	{1, 31, ""},
	{1, 12, "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC"},
	{0, 6, "SUN MON TUE WED THU FRI SAT"},
}

// value returns the number that text stands for, or -1.
func (f field) value(text string) int {
	if n, err := strconv.Atoi(text); err == nil && n <= max(f.max, 7) { // 7 is also Sunday
		return n
	} else if i := slices.Index(strings.Fields(f.names), strings.ToUpper(text)); i >= 0 {
		return f.min + i
	}
	return -1
}

// ParseSchedule parses crontab expressions that are separated by semicolons, such as "@daily" or
// "0 9 * * *; 30 14 * * *". A sixth field, at the start, gives seconds. Times are in UTC. A zone, as in
// "CRON_TZ=Europe/Berlin 0 2 * * *", applies to its expression and the later ones. The error is a
// *leases.InvalidError. See also Schedule.Warning.
func ParseSchedule(expr string) (*Schedule, error) {
	s := &Schedule{expr: strings.Join(strings.Fields(expr), " ")}
	if err := s.parse(); err != nil {
		return nil, leases.Invalidf("schedule", fmt.Sprintf("%.80s", expr),
			`a crontab expression such as "0 2 * * *" (%v)`, err)
	}
	return s, nil
}

func (s *Schedule) parse() error {
	if len(s.expr) > MaxSchedule {
		return fmt.Errorf("it has more than %d bytes", MaxSchedule)
	}

	zone := ""
	for text := range strings.SplitSeq(s.expr, ";") {
		text = strings.TrimSpace(text)
		zone = cmp.Or(zonePrefix.FindString(text), zone)
		spec, err := s.parseExpression(cmp.Or(zone, "TZ=UTC "), strings.TrimPrefix(text, zone))
		if err != nil {
			return err
		}
		e := expression{spec: spec, zone: spec.Location, zoneGiven: zone != ""}
		spec.Location = time.UTC
		fifth := slices.ContainsFunc(spec.DowConstraints, func(c cron.DowConstraint) bool { return c.N == 5 })
		switch {
		case e.zone == time.Local:
			return errors.New("the local zone differs between hosts; name one, as in CRON_TZ=Europe/Berlin")
		case fifth && spec.Month == 1<<time.February: // the only dates that can be over searchYears apart
			return errors.New("#5 in February can be 40 years away; write #L for the last such weekday")
		case spec.Second == 0, spec.Minute == 0, spec.Hour == 0, spec.Next(time.Unix(0, 0)).IsZero():
			return errors.New("it names no time that exists")
		}
		s.parts = append(s.parts, e)
	}
	return nil
}

func (s *Schedule) parseExpression(zone, text string) (_ *cron.SpecSchedule, err error) {
	if strings.HasPrefix(text, "@") {
		parsed, err := parser.Parse(zone + text)
		if spec, ok := parsed.(*cron.SpecSchedule); ok || err != nil && text != "@reboot" {
			return spec, err
		}
		return nil, fmt.Errorf(`%s has no fixed times; name them, as in "*/15 * * * *"`, text)
	}

	f := strings.Fields(text)
	switch {
	case randomValue.MatchString(text):
		return nil, errors.New("the symbols H and ~ have no fixed value; write a number")
	case len(f) == 6 && (f[2] == "?" || f[4] == "?"): // AWS requires ? in one of its day fields
		return nil, errors.New("six fields start with seconds, but these end with a year, as in AWS; remove the year")
	case len(f) == 5:
		f = slices.Insert(f, 0, "0")
	case len(f) != 6:
		return nil, fmt.Errorf("found %d fields; write minute, hour, day, month and weekday, "+
			"with ; between expressions", len(f))
	}

	f[5] = lastWeekday.ReplaceAllString(f[5], "$1#L")
	day := f[3]
	weekday := f[5]
	for i := range f {
		items := strings.Split(f[i], ",")
		for n := range items {
			if items[n], err = s.normalizeRange(items[n], fields[i]); err != nil {
				return nil, err
			}
		}
		f[i] = strings.Join(items, ",")
	}

	parsed, err := parser.Parse(zone + strings.Join(f, " "))
	spec, ok := parsed.(*cron.SpecSchedule)
	if !ok {
		return nil, err
	}
	if (day == "?" || strings.Contains(weekday, "#")) && numericWeekday.MatchString(weekday) {
		s.warnf("weekday 1 is Monday here, but Sunday in Quartz and AWS; write names, such as MON-FRI or FRI#3")
	}
	if extraStar.MatchString(text) {
		s.warnf("it runs every hour, because six fields start with seconds; remove a *, or write 0-23 as the hours")
	}
	// To choose between matching both day fields and either, crontab reads only their first characters.
	if strings.ContainsAny(day[:1]+weekday[:1], "*?") != ((spec.Dom|spec.Dow)&wildcard != 0) {
		s.warnf("the day of the month and the weekday combine as in Kubernetes, not as in crontab; " +
			"write a range in place of * to match either, or a weekday such as SUN#1 for the first Sunday")
	}
	return spec, nil
}

// normalizeRange rewrites a list item so that the parser reads it as Kubernetes does. The parser has no option
// to accept a step that spans its range, or to end the week on Saturday.
func (s *Schedule) normalizeRange(item string, f field) (string, error) {
	m := rangeItem.FindStringSubmatch(item)
	if m == nil || m[1] == item || strings.EqualFold(m[1], "L") || item == "*/1" || item == "?/1" {
		return item, nil
	}

	first := f.value(m[1])
	last := f.value(m[2])
	open := m[2] == ""
	if open {
		last = max(first, f.max)
		if strings.ContainsAny(m[1], "*?") {
			first = f.min
		}
	}

	step, _ := strconv.Atoi(cmp.Or(m[3], "1"))
	if min(first, last) < f.min || step == 0 || first > last && step > 1 {
		return "", fmt.Errorf("%s is not a valid range; write a rising one, such as %d-%d/2", item, f.min, f.max)
	}

	plain := fmt.Sprintf("%d-%d/%d", first, last, step)
	if first <= last && step > last-first {
		plain = strconv.Itoa(first)
	}
	if size := f.max - f.min + 1; step > size || open && size%step != 0 {
		s.warnf("%s is not an interval of %d, because the count restarts after %d; "+
			"list the times, or write %s to keep them", item, step, f.max, plain)
	}
	return plain, nil
}

// warnf replaces any earlier warning, so the most serious check comes last.
func (s *Schedule) warnf(format string, args ...any) {
	s.warning = fmt.Sprintf("schedule %q: %s", s.expr, fmt.Sprintf(format, args...))
}
