"""Lists the names of the built-in datasets, for modules that must not import PyTorch or the datasets' loaders."""

QUADRATIC = "quadratic"
HEART = "heart"
SPOKEN_DIGITS = "spoken-digits"
CHATS = "chats"
TORCHVISION_NAMES = (
    "mnist",
    "fashion-mnist",
    "kmnist",
    "qmnist",
    "emnist",
    "cifar10",
    "cifar100",
    "svhn",
    "usps",
    "stl10",
    "clevr-classification",
    "country211",
    "dtd",
    "fgvc-aircraft",
    "flowers102",
    "food101",
    "gtsrb",
    "imagenette",
    "oxford-iiit-pet",
    "pcam",
    "rendered-sst2",
    "stanford-cars",
)  # the keys of `data.sources.vision.SOURCES`

# `data.sources.load` treats these names as built-in datasets even if a file or folder has the same name. To load such a
# folder, use a path like ./digits.
BUILTIN_DATASET_NAMES = frozenset(["mnist10k", "digits", QUADRATIC, *TORCHVISION_NAMES])
