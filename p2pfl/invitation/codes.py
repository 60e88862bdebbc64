"""Generates and parses invitation codes, which consist of a number and two words, such as `7-maple-violin`.

The number only distinguishes open invitations and is visible to all hosts on the LAN. The words are one of a million
possible pairs. A group code has three secret words and a check word, which catches a typo before it is sent.

A code for another site has a long number, and is sent as one line with an address: `CODE@HOST:PORT`. Only a machine
that knows the long number reaches the invitation, so a port scanner cannot use up the attempt.
"""

import hashlib
import re
import secrets
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from difflib import get_close_matches

from p2pfl.errors import UsageError
from p2pfl.network.addresses.host_port import validate_seed_addresses

# The words are easy to say, hear and type. No word is a prefix of another or differs from another by only one letter.
# Both machines must use the same list.
_WORDS = """
abacus acorn acrobat actor adapter admiral airline airport alarm album algebra alley almond alphabet amber anatomy
anchor angel animal ankle antelope antenna antler appendix applause apple apricot apron aquarium archer arena argument
arrow artist asphalt asteroid athlete attic audience aunt autumn avenue avocado backpack backyard bacon badger bagel
bakery balcony bamboo banana banjo banner bargain baseball basement basil basket bassoon bazaar beach beanbag beard
beaver bedrock bedroom beehive beluga berry bicycle bilberry binder birdcage blanket blender blizzard blossom bluebell
bobbin bonfire bonus bookcase bookmark bootlace botany bottom boulder boutique boxer bracelet bramble branch bridge
broccoli bronze broom brother brush bucket buckle buffalo bulldog bulletin bullfrog bumper burger butter buzzard cabbage
cabin cable cactus calcium calendar camel camera camping campus canal canary candle candy canoe canvas canyon captain
caramel caravan cargo carnival carousel carpet castle catalog cauldron cavalry cedar ceiling celery cello cement ceramic
cereal chair chalk champion channel chapel chapter charcoal charm checkers cheddar chemist chess chestnut chicken
chickpea chili chimney chipmunk cinema circle circus citizen clarinet clever cliff climate clinic cloak closet cloud
clown coach cobra coconut codfish collar college column comet comfort commerce computer concert concrete confetti coral
corner cosmos costume cottage cotton cougar council country cousin cowboy crackers cradle craft crane cream crescent
cricket cruise crystal cucumber cupboard cupcake currency curry cushion cylinder daffodil daisy dance daughter decade
decimal degree delta denim dentist desert diamond diary diesel digital diner dinosaur diplomat dish division doctor
dolphin domino donut dough downtown dragon drama drawer dress drill drizzle drummer dumpling dusk eagle earmuff earring
earth easter echo editor eggplant electric elephant elevator emerald energy engine envelope eraser escape espresso
evening example exhibit exit explorer express fabric faculty falcon family fantasy farewell farmer fashion feast fence
fern festival fiction fiddle field figure filament filter finch finger fire fishbowl fjord flagpole flame flamingo
flannel fleece flock flotilla flour foam folklore football footpath fork formula fortress fortune fossil fountain
fragment freckle freedom freezer friend frost fruit fudge future gadget galaxy garage garden garland garlic garment
gazebo gecko gelatin gemstone general geranium gerbil giant gift giraffe girl glacier glass glider globe goblet goggles
goose gopher grammar granite granola grape gravel gravy grocery guard guava guest guitar gumdrop gymnast habitat haircut
hamlet hammock hamster handbag hanger harmony harness harp harvest hazel headline headset heart heather hedge helium
helmet heron hexagon hippo history hockey holiday holly honey hood horizon hornet horse hospital hotdog hotel hour humor
husky hydrant iceberg icicle iguana imagine index indoor insect iris island ivory jacket jasmine javelin jeans jelly
jetty jigsaw jogger joker journal journey juggler juice jukebox jungle juniper jupiter jury kangaroo kayak ketchup
kettle kilogram kindness king kiwi knee koala label ladder ladybug lagoon lamp language lantern laptop larch laser
laundry lavender lawn lawyer leaf lemon lens lentil leopard level library license lilac lily linen liquid lizard llama
lobby lobster locker locust logbook logic lollipop lotus loyalty lucky luggage lumber lunch luxury lynx lyric macaroni
machine maestro magazine magenta magic magma magnet magpie mahogany mailbox mammal mammoth mango manor mansion manual
maple marble margin marigold marimba marina mariner market marmot martian mascot matrix mattress medal medicine melody
melon memory menu mercury message microbe midnight milk minaret mineral minister miracle mirror mitten mole moment
monocle monument morning motor motto mouse movie muffin mulberry mural muscle museum mushroom music mustang mustard
napkin narrator narwhal nation nature nebula nectar needle neighbor neon nephew neptune nerve nest network neutron
nickel niece night north nostril notebook nougat novel nucleus nugget nurse nutmeg oasis oatmeal ocean octagon octopus
office olive olympic omelet onion onyx opera opossum orange oration orbit orchard order organ origami osprey ostrich
otter outfit outpost outside oxygen package padlock paint palm pamphlet pancake panel paper paprika papyrus paradise
paradox parcel parent park parlor parsnip partner passage passport pasta pastry patio patriot pattern pavement pavilion
peacock pearl pencil pendant penguin percent perfume petal phantom pharmacy pheasant phoenix phone photo physics pianist
piano picnic pigeon pigment pillow pilot pinball piston pizza placard planet plank plaster plastic platinum plaza pliers
plumage polar pollen poncho popcorn poppy portal portrait postcard postman potato prairie preface prelude premium
pretzel printer prize program project protein proverb prune public pudding pumpkin pupil puppet purple purpose pyramid
quarter quartz quintet quote raccoon radar radiator radio radish radius rainbow raisin rally rambler rattle raven
ravioli razor rebound recipe recital record refrain region reindeer reptile republic rescue resort reward rhino rhubarb
rhythm rice ripple river roadmap robin robot rocket romance roof rooster rope rosemary rotunda round rubber runner
safari saffron salad salami salmon salsa sampler sandal sandbox sandwich sapphire satchel saturn sauce sauna sausage
savanna sawdust scale scallop scarf scarlet scenery scholar science scissors scooter scorpion scout screen script scroll
seafood season secret segment senator settler shadow shampoo shark sheep shelf shelter shield shirt shoe shovel shrimp
shuttle sibling sidewalk silence silicon silver siren sister sketch skylark skyline sleeve slipper smoke snail snake
sneaker snorkel snowman soccer sofa soprano souffle south space spaniel special spider spinach spindle spinner spiral
splash sponge spoon spring sprout spruce squash stable stadium stage stamp station statue steam steel stencil sticker
stone storm street stretch stripe student suburb subway sugar suitcase summer summit sunbeam sunburn sunrise sunset
surfer surgeon surplus surprise survey sushi switch sycamore syllable symbol symphony syringe system tablet tadpole
tailor talent tandem tanker tapestry tapioca target tavern taxi teacher teacup teapot teddy telegram tempest temple
tempo tenant thermal thermos thimble thistle thorn thumb tidal tiger timber tinsel titan toast toffee token tomato tonic
toolbox topsoil torch tornado tortoise totem tourist towel town track tractor traffic trainer transit trapeze treasure
treble trellis triangle tribe tricycle trifle trilogy trinket tripod triumph trombone trophy tropic trout trumpet trunk
tuba tugboat tulip tundra tunnel turbine turnip turtle typhoon umbrella umpire unicorn uniform universe urban vacuum
vapor varnish vector velvet vendor verse vertex veteran villa vinegar vineyard vintage vinyl violin virtual vision
visitor vitamin vivid vocal voice voyage waffle wagon wallaby wallet walnut walrus waltz warbler wardrobe warmth washer
water website wedding weekday weekend welder western wetland whale wharf wheat whisker wildcat window winner wisdom
witness wolf wombat wonder worker workshop world wrench wrist yacht yodel yoga yolk zebra zenith zeppelin zigzag zodiac
zoology zucchini
"""

WORDS: tuple[str, ...] = tuple(_WORDS.split())


_ONE_DIGIT_NUMBERS, _TWO_DIGIT_NUMBERS = (
    range(1, 10),
    range(10, 100),
)  # invitation numbers; single digits are used first
_SEPARATOR = r"[^a-z0-9/\\]"  # separator between the parts; slashes are excluded because they indicate a path
_CODE_PATTERN = re.compile(rf"(\d+){_SEPARATOR}*([a-z]+)((?:{_SEPARATOR}+[a-z]+){{0,4}}){_SEPARATOR}*")
_GROUP_WORDS = 4  # including the check word
_MIN_WORD_LENGTH = min(map(len, WORDS))
_TICKET_DIGITS = 12  # at 10,000 connections a second, a scanner finds the number within an hour once in 28,000 times
_PUNCTUATION = " \"'`“”„‘’«»<>().,;!*"  # characters that surround a line in an email or a chat message


@dataclass(frozen=True)
class InvitationCode:
    """An invitation code, consisting of a public number and two words, or four words for a group."""

    number: int
    words: tuple[str, ...]
    ticket_digits: str = ""  # random digits that follow the number in a code for another site
    address: str = ""  # the host:port address that was entered with the code

    def __str__(self) -> str:
        return f"{self.number}{self.ticket_digits}-{'-'.join(self.words)}"

    @property
    def is_group(self) -> bool:
        """Whether the code admits several machines."""
        return len(self.words) == _GROUP_WORDS

    @property
    def ticket(self) -> str:
        """The ticket that leads to the invitation. It is sent unencrypted, so it must not depend on the words."""
        return hashlib.sha256(f"p2pfl invitation {self.number}{self.ticket_digits}".encode()).hexdigest()[:32]

    @property
    def hint(self) -> str:
        """A short hash of the ticket, by which a machine with the line recognizes the invitation on its LAN."""
        return hashlib.sha256(self.ticket.encode()).hexdigest()[:3]


def generate_code(used_numbers: Collection[int] = (), is_group: bool = False) -> InvitationCode:
    """Generate a cryptographically random invitation code, avoiding the numbers in `used_numbers`."""
    free = [number for number in _ONE_DIGIT_NUMBERS if number not in used_numbers] or [
        number for number in _TWO_DIGIT_NUMBERS if number not in used_numbers
    ]
    return _draw_words(secrets.choice(free or _TWO_DIGIT_NUMBERS), "", is_group)


def generate_long_code(number: int, is_group: bool = False) -> InvitationCode:
    """Generate the code with which another site reaches the invitation that has this number."""
    return _draw_words(number, f"{secrets.randbelow(10**_TICKET_DIGITS):0{_TICKET_DIGITS}}", is_group)


def _draw_words(number: int, ticket_digits: str, is_group: bool) -> InvitationCode:
    words = tuple(secrets.choice(WORDS) for _ in range(_GROUP_WORDS - 1 if is_group else 2))
    check = (_check_word(int(f"{number}{ticket_digits}"), words),) if is_group else ()
    return InvitationCode(number, words + check, ticket_digits)


def _check_word(number: int, words: Sequence[str]) -> str:
    """Return the last word of a group code, which differs for 1,023 of 1,024 mistakes in the preceding parts."""
    digest = hashlib.sha256(f"p2pfl check word {number}-{'-'.join(words)}".encode()).digest()
    return WORDS[int.from_bytes(digest) % len(WORDS)]


def looks_like_code(text: str) -> bool:
    """Return whether a string looks like an invitation code rather than a file name."""
    match, address = _match_line(text)
    return match is not None and (bool(match[3] or address) or len(match[2]) >= 2 * _MIN_WORD_LENGTH)


def parse_code(text: str) -> InvitationCode:
    """Parse a code or a line `CODE@HOST:PORT` entered by a user, ignoring case, separators and quotes.

    Raises:
        UsageError: If the code is malformed. For an unknown word, the message suggests the closest valid words.
    """
    match, address = _match_line(text)
    if match is None or len(match[1]) not in (1, 2, _TICKET_DIGITS + 1, _TICKET_DIGITS + 2):
        raise UsageError(
            "the invitation code must consist of a number and words, such as 7-maple-violin. Enter it as shown "
            "on the inviting machine, with all digits of the number."
        )
    words = tuple(word for part in re.findall("[a-z]+", match[2] + match[3]) for word in _split_words(part))
    if len(words) not in (2, _GROUP_WORDS):
        raise UsageError(
            "the invitation code must have two words after the number, such as 7-maple-violin, or four words for a "
            "group. Separate the words with spaces."
        )
    unknown = [word for word in words if word not in WORDS]
    if unknown:
        raise UsageError(
            f"{' '.join(map(_unknown_word_message, unknown))} This did not count as an attempt. Enter the code again."
        )
    if len(words) == _GROUP_WORDS and words[-1] != _check_word(int(match[1]), words[:-1]):
        raise UsageError(
            f"the code {match[1]}-{'-'.join(words)} contains a mistake. Compare the number, each word and their order "
            "with the code that is shown. This did not count as an attempt. Enter the code again."
        )
    try:
        validate_seed_addresses((address,) if "@" in text else ())
    except UsageError:
        raise UsageError(
            f"the invitation ends with {address!r}, which is not HOST:PORT. Copy the whole line."
        ) from None
    number = match[1][:-_TICKET_DIGITS] or match[1]
    return InvitationCode(int(number), words, match[1].removeprefix(number), address)


def _match_line(text: str) -> tuple[re.Match[str] | None, str]:
    """Match the code in a pasted line, which may start with the command to run, and return it with the address."""
    line = re.sub(r"^(p2pfl .*?join[ =]|mailto:)", "", " ".join(text.lower().split()).strip(_PUNCTUATION))
    code, _, address = line.strip(_PUNCTUATION).partition("@")
    return _CODE_PATTERN.fullmatch(code), address.replace(" ", "")


def _split_words(text: str) -> list[str]:
    """Split concatenated invitation code words, or return the text as one word if this is not possible.

    The split is unique, because no word is a prefix of another.
    """
    words = re.findall("|".join(WORDS), text)
    return words if "".join(words) == text else [text]


def _unknown_word_message(word: str) -> str:
    suggestions = get_close_matches(word, WORDS, n=2, cutoff=0.6)
    return f"{word!r} is not a valid word in an invitation code." + (
        f" Did you mean {' or '.join(suggestions)}?" if suggestions else ""
    )
